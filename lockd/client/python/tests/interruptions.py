"""Interrupts a statement at a chosen moment, as a signal's handler or a cancellation would."""

import asyncio
import gc
import inspect
import itertools
import sys
import traceback
import warnings
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

import libraries


class TimeLimit(Exception):
    """Like Celery's `SoftTimeLimitExceeded`, this is an ordinary `Exception`."""


async def interrupt(
    library: Any, work: Coroutine[Any, Any, None], moment: int, **options: Any
) -> bool:
    """Return whether `work` has reached the moment. Its interruption must pass unchanged."""
    if isinstance(library, libraries.Sync):
        return _raise_in(work, moment, **options)
    cancelling = _Cancelling(work, moment)
    task = asyncio.ensure_future(cancelling)
    with suppress(asyncio.CancelledError):
        await task
    return cancelling.has_cancelled


def _raise_in(
    work: Coroutine[Any, Any, None],
    moment: int,
    *,
    packages: tuple[str, ...] = ("lockd",),
    kind: type[BaseException] = TimeLimit,
) -> bool:
    """Raise at the entry of a function of these packages, which is where Python runs handlers."""
    entries = itertools.count()

    def trace(frame: Any, *_: object) -> None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in packages and _can_raise(frame) and next(entries) == moment:
            raise kind

    earlier = sys.gettrace()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        try:
            # A finalizer would swallow the exception.
            gc.disable()
            sys.settrace(trace)
            libraries.finish(work)
        except BaseException as error:
            # SQLAlchemy wraps an error that occurs while it creates a cursor.
            cause = getattr(error, "orig", error)
            if not isinstance(cause, kind):
                raise
            # Finalize an unstarted coroutine now, while its warning is ignored.
            traceback.clear_frames(cause.__traceback__)
            return True
        finally:
            sys.settrace(earlier)
            gc.enable()
    assert next(entries) <= moment, "the interruption was swallowed"
    return False


def _can_raise(frame: Any) -> bool:
    """Avoid finalizers and a cursor's `close`, whose errors Python and SQLAlchemy only log."""
    callers = {it.f_code.co_name for it, _ in traceback.walk_stack(frame)}
    # A generator may be entered by its finalizer. PyMySQL finalizes half-constructed results.
    is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR
    is_fragile = frame.f_code.co_name == "__init__" and "pymysql" in frame.f_code.co_filename
    return not (is_generator or is_fragile or callers & {"__del__", "close", "_safe_close_cursor"})


class _Cancelling(Coroutine[Any, Any, None]):
    """Cancels its own task at one of its suspensions."""

    def __init__(self, work: Coroutine[Any, Any, None], moment: int) -> None:
        self._work = work
        self._left = moment
        self.has_cancelled = False

    def send(self, value: Any) -> Any:
        awaited = self._work.send(value)
        if self._left == 0:
            self.has_cancelled = asyncio.current_task().cancel()
        self._left -= 1
        return awaited

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def __await__(self) -> Any:
        raise NotImplementedError("only a task runs this coroutine")
