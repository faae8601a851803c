"""Blocks one thread, which gevent or eventlet may have replaced with a greenlet."""

import _thread
import importlib
import select
import sys
import threading
from collections.abc import Callable
from types import BuiltinFunctionType, ModuleType

from lockd._errors import InvalidArgument
from lockd._lockd import Wakeups

_GREEN_SELECT = {"gevent": "gevent.select", "eventlet": "eventlet.green.select"}

# `poll` takes no more than 2**31 milliseconds.
POLL_SECONDS_MAX = 1_000_000

# Set when the program ends, before its clients are closed.
ending = threading.Event()


def start_thread(name: str, run: Callable[[], object]) -> threading.Thread:
    """Start a daemon thread."""
    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


def require_threads_without_context() -> None:
    """Refuse an interpreter in which a wrapped pool cannot notice a thread that lacks its lock.

    An inherited context looks the same as one that `asyncio.to_thread` has passed on for one call.
    """
    if sys.flags.thread_inherit_context:
        raise InvalidArgument(
            "threads inherit their creator's context in this interpreter, so an executor's thread "
            "would keep the lock or the `without_locks` under which it started, and later work "
            "there could run unfenced: start Python with `-X thread_inherit_context=0`"
        )


def are_threads_patched() -> bool:
    """Return whether a new thread may be a greenlet. A program can patch threads at any time."""
    return not isinstance(_thread.start_new_thread, BuiltinFunctionType)


def wait_readable(wakeups: Wakeups, seconds: float | None) -> None:
    """Return when the operation should be polled again, or earlier."""
    module = _select_module()
    if not hasattr(module, "poll"):
        # Fall back to `select`, because `eventlet` has removed `select.poll`. Pass a number: its
        # `select` leaves the argument in a reference cycle, which would keep the files open.
        module.select([wakeups.fileno()], [], [], seconds)
        return
    readable = module.poll()
    readable.register(wakeups, select.POLLIN)
    readable.poll(None if seconds is None else min(seconds, POLL_SECONDS_MAX) * 1000)


def _select_module() -> ModuleType:
    """Return a `select` that yields to other greenlets, even if the program has not patched it.

    Otherwise a waiter would block the lock's holder for ever, while Rust renews the lock.
    """
    patcher = getattr(_thread.start_new_thread, "__module__", None) or ""
    name = _GREEN_SELECT.get(patcher.partition(".")[0])
    return select if name is None else importlib.import_module(name)
