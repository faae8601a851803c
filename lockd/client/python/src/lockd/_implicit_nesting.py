"""Guesses from the call stack whether an outer `fenced(pool)` has called an inner one.

This heuristic exists only for released programs. Their form is deprecated in favour of passing the
outer block's object, or of a wrapped pool. In doubt, the inner block gets its own transaction.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def is_caller(opener: FrameType | None) -> bool:
    return opener is None or opener in _stack()


def find_opener() -> FrameType | None:
    """Return the frame that opens a block, if unrelated code may run next in the same context.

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
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back):
        yield frame


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
