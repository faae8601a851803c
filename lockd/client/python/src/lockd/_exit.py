"""Releases all locks when the program ends, but not under a thread that is still working."""

import atexit
import contextlib
import sys
import threading
import time
from typing import Protocol
from weakref import WeakSet

from lockd import _events, _lockd
from lockd._errors import Error
from lockd._lost import abandon_at_exit, is_any_held
from lockd._threads import ending
from lockd._waiting import wait

# A program that ends waits at most this long for its loss callbacks, and as long again for the cell
# to confirm the releases.
EXIT_SECONDS_MAX = 1.0


class _Sessions(Protocol):
    """A client's sessions, of which the one of this process is closed when the program ends."""

    def current(self) -> _lockd.Session | None: ...


clients: WeakSet[_Sessions] = WeakSet()

# The processes for which `watch_this_process` has run.
_WATCHED: set[int] = set()


def watch_this_process() -> None:
    """Release locks at the end of a worker process too, which does not run `atexit` handlers."""
    generation = _lockd.generation()
    if generation in _WATCHED:
        return
    _WATCHED.add(generation)
    for module in map(sys.modules.get, ("multiprocessing.util", "billiard.util")):
        if module is not None:
            # Run this finalizer last, after the process has waited for its own children.
            module.Finalize(None, _finalize, exitpriority=-1)
    celery = sys.modules.get("celery.signals")
    if celery is not None:
        # The workers of Celery's pools exit without running finalizers, so use Celery's signal.
        celery.worker_process_shutdown.connect(_end_worker)


def _finalize() -> None:
    # The main process runs multiprocessing's finalizers too, from an `atexit` handler, but is not a
    # worker.
    modules = map(sys.modules.get, ("multiprocessing.process", "billiard.process"))
    if any(it is not None and it.current_process().name != "MainProcess" for it in modules):
        _end_worker()


def _end_worker(**_: object) -> None:
    _notify_threads()
    _close_sessions()


def _end_program() -> None:
    _notify_threads()
    if threading.active_count() > 1 and is_any_held():
        # Daemon threads continue to run during the remaining `atexit` handlers.
        _CloseAfterThreads()
    else:
        _close_sessions()


def _notify_threads() -> None:
    """Report the locks of other running threads as lost, and wait for callbacks and the log."""
    ending.set()
    others = set(threading.enumerate()) - {threading.current_thread(), threading.main_thread()}
    callbacks = abandon_at_exit(others)
    deadline = time.monotonic() + EXIT_SECONDS_MAX
    for callback in callbacks:
        callback.join(max(0, deadline - time.monotonic()))
    _events.finish(deadline)


def _close_sessions() -> None:
    deadline = time.monotonic() + EXIT_SECONDS_MAX
    for session in [sessions.current() for sessions in clients]:
        if session is not None:
            with contextlib.suppress(Error, TimeoutError):
                wait(session.close(), deadline - time.monotonic())


class _CloseAfterThreads:
    """Closes the sessions once the interpreter has stopped all daemon threads.

    Python has no hook for that moment, but it collects garbage right afterwards. So this object is
    a reference cycle, which replaces itself if it is collected earlier.
    """

    def __init__(self) -> None:
        self._cycle = self

    def __del__(self) -> None:
        if sys.is_finalizing():
            _close_sessions()
        else:
            _CloseAfterThreads()


atexit.register(_end_program)
