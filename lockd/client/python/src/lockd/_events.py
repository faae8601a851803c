"""Passes the Rust client's log events to the logger `lockd.client`, never on the renewing thread.

The thread that waits for events is unknown to `threading`, so a program that joins or counts all
its threads still ends. Logging would register that thread, so a short-lived one runs the handlers.

Under gevent and eventlet, the client's callers run the handlers instead. A waiting greenlet would
keep the program alive, and a real thread must not run handlers whose locks are green.
"""

import _thread
import contextlib
import contextvars
import logging
import threading
import time
import traceback

from lockd import _lockd
from lockd._threads import are_threads_patched, ending, start_thread, wait_readable

_LOGGER = logging.getLogger("lockd.client")
# Without a handler, Python would print the warnings, and cron would mail them.
_LOGGER.addHandler(logging.NullHandler())


class _Forwarder:
    def __init__(self) -> None:
        self._events: _lockd.Events | None = None
        # Held while handlers run, which keeps the events in order.
        self._turn = threading.Lock()

    def start(self) -> None:
        self._wakeups = _lockd.Wakeups()
        self._events = _lockd.Events(self._wakeups)
        if not are_threads_patched():
            _thread.start_new_thread(self._watch, ())

    def log_in_caller(self) -> None:
        # If the turn is taken, its owner logs the new events too.
        if self._turn.acquire(blocking=False):
            # A handler that writes to a wrapped pool must not inherit the caller's lost lock.
            contextvars.Context().run(self._take_turn)

    def finish(self, seconds: float) -> None:
        # The turn is never released: a handler that runs while the interpreter ends can abort it.
        if self._turn.acquire(timeout=seconds):
            self._log()

    def _watch(self) -> None:
        while not are_threads_patched():
            wait_readable(self._wakeups, None)
            if ending.is_set() or are_threads_patched():
                return
            self._wakeups.take()
            self._turn.acquire()
            try:
                start_thread("lockd-log", self._take_turn)
            except RuntimeError:
                # The program is ending or has too many threads. The events stay queued.
                self._turn.release()

    def _take_turn(self) -> None:
        try:
            self._log()
        finally:
            self._turn.release()

    def _log(self) -> None:
        while self._events and (events := self._events.take()):
            for is_warning, text, created in events:
                _log(logging.WARNING if is_warning else logging.INFO, text, created)


def _log(level: int, text: str, created: float) -> None:
    """Log an event with the time at which it happened, because it may have been queued for long."""
    if not _LOGGER.isEnabledFor(level):
        return
    try:
        record = _LOGGER.makeRecord(_LOGGER.name, level, __file__, 0, text, (), None, "_log")
        record.relativeCreated -= (record.created - created) * 1000
        record.created, record.msecs = created, created % 1 * 1000 // 1
        _LOGGER.handle(record)
    except Exception:  # noqa: BLE001 (a handler's error must not replace the result of a call)
        traceback.print_exc()


_OF_PROCESSES: dict[int, _Forwarder] = {}


def start() -> None:
    """Forward the events of this process, unless that has begun."""
    forwarder = _Forwarder()
    if _OF_PROCESSES.setdefault(_lockd.generation(), forwarder) is forwarder:
        # A process that has no thread or file descriptor left can still use its locks.
        with contextlib.suppress(RuntimeError, OSError):
            forwarder.start()


def log_unless_watched() -> None:
    """Log the queued events now, if no thread waits for them."""
    if are_threads_patched() and (forwarder := _OF_PROCESSES.get(_lockd.generation())):
        forwarder.log_in_caller()


def finish(deadline: float) -> None:
    """Log the remaining events at the program's end, unless a handler is busy until `deadline`."""
    if forwarder := _OF_PROCESSES.pop(_lockd.generation(), None):
        forwarder.finish(max(0, deadline - time.monotonic()))
