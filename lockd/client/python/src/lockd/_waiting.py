"""Waits for operations of the Rust client: in a thread, or in an event loop of asyncio."""

import asyncio
import threading
import time
from typing import Any

from lockd import _events
from lockd._errors import Error
from lockd._lockd import Operation, Wakeups
from lockd._threads import ending, wait_readable


def current_actor() -> asyncio.Task[Any] | threading.Thread:
    """Return the running task, or outside of asyncio the running thread."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()


def wait[T](operation: Operation[T], timeout: float | None = None) -> T:
    """Block this thread only. Signals are handled meanwhile: an exception cancels the wait."""
    deadline = None if timeout is None else time.monotonic() + timeout
    try:
        wakeups = Wakeups()
        while (outcome := operation.poll(wakeups, 0)) is None:
            left = None if deadline is None else deadline - time.monotonic()
            if left is not None and left <= 0:
                raise TimeoutError
            wait_readable(wakeups, left)
            wakeups.take()
        return outcome[0]
    except Error:
        if ending.is_set() and threading.current_thread().daemon:
            # Block this daemon thread for good, so that it ends with the program, without a
            # traceback.
            threading.Event().wait()
        raise
    finally:
        operation.cancel()
        _events.log_unless_watched()


async def wait_async[T](operation: Operation[T]) -> T:
    """Cancel the operation when the task is cancelled."""
    loop = asyncio.get_running_loop()
    waiters = _WAITERS.get(loop) or _Waiters(loop)
    key = id(operation)
    ready = waiters.events[key] = asyncio.Event()
    try:
        while (outcome := operation.poll(waiters.wakeups, key)) is None:
            await ready.wait()
            ready.clear()
        return outcome[0]
    finally:
        waiters.remove(key)
        operation.cancel()
        _events.log_unless_watched()


class _Waiters:
    """The waiting tasks of one event loop, which share a file descriptor."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeups = Wakeups()
        self.events: dict[int, asyncio.Event] = {}
        self._loop = loop
        loop.add_reader(self.wakeups.fileno(), self._wake)
        # Forget closed event loops, which would otherwise keep their pending tasks and those tasks'
        # locks.
        for closed in [other for other in list(_WAITERS) if other.is_closed()]:
            _WAITERS.pop(closed, None)
        _WAITERS[loop] = self

    def remove(self, key: int) -> None:
        del self.events[key]
        if not self.events:
            _WAITERS.pop(self._loop, None)
            self._loop.remove_reader(self.wakeups.fileno())

    def _wake(self) -> None:
        for key in self.wakeups.take():
            if event := self.events.get(key):
                event.set()


_WAITERS: dict[asyncio.AbstractEventLoop, _Waiters] = {}
