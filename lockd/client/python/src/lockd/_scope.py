"""Tells whether the running code belongs to the same request as an earlier call.

A thread does not identify a request, because a pool's thread serves the next request while a
generator keeps the previous one's block open. A context does not identify one either, because
concurrent tasks inherit it. So both have to match.
"""

from __future__ import annotations

import inspect
import sys
from contextvars import ContextVar
from typing import TYPE_CHECKING

from lockd._waiting import current_actor

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

_SCOPES: ContextVar[tuple[Scope, ...]] = ContextVar("lockd_scopes", default=())


class Scope:
    """Covers the code that runs in the current context and thread or task, until `close`."""

    def __init__(self, subject: object) -> None:
        self.subject: object = subject
        self.actor: object = current_actor()
        self.opener = _find_opener()
        _SCOPES.set((*(it for it in _SCOPES.get() if it.actor is not None), self))

    def is_inherited(self) -> bool:
        """Return whether the running code is in this scope, or in a task that began in it."""
        return self.actor is not None and self in _SCOPES.get()

    def is_current(self) -> bool:
        return self.actor is current_actor() and self in _SCOPES.get()

    def close(self) -> None:
        # The variable cannot be reset, because a scope may end in another context than it began.
        self.subject = self.actor = self.opener = None


def calling_subjects() -> Iterator[object]:
    """Yield the subjects of the scopes that have called the running code, the innermost first."""
    for scope in reversed(_SCOPES.get()):
        if scope.is_current() and (scope.opener is None or scope.opener in _stack()):
            yield scope.subject


def _find_opener() -> FrameType | None:
    """Return the frame that opens a scope, if unrelated code may run next in the same context.

    That applies to a generator, whose consumer continues after each `yield`, and to a job of
    `ThreadPoolExecutor`. A generator under `contextmanager` acts for its caller.
    """
    for frame in _stack():
        if _package(frame) in ("lockd", "contextlib"):
            continue
        if not frame.f_code.co_flags & _GENERATOR:
            return frame if _package(frame) == "concurrent" else None
        if frame.f_back is None or _package(frame.f_back) != "contextlib":
            return frame
    return None


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None:
        yield frame
        frame = frame.f_back


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
