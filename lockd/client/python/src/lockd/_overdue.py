"""Warns of a lock whose release an open transaction has deferred for a long time."""

import logging
import os
import threading
import time
import weakref
from collections import deque

from lockd._threads import start_thread
lazy from lockd._hold import Hold

DEFERRED_SECONDS_MAX = 3


class _Watcher:
    """One thread for all locks, which ends when no deadline is left."""

    def __init__(self) -> None:
        self._deadlines: deque[tuple[float, weakref.ref[Hold], int]] = deque()
        self._is_running = threading.Lock()

    def add(self, hold: Hold) -> None:
        deadline = time.monotonic() + DEFERRED_SECONDS_MAX
        self._deadlines.append((deadline, weakref.ref(hold), hold.turn))
        self._start()

    def _start(self) -> None:
        if self._deadlines and self._is_running.acquire(blocking=False):
            try:
                start_thread("lockd-overdue", self._run)
            except RuntimeError:
                # The program is ending or has too many threads. The release must continue.
                self._is_running.release()

    def _run(self) -> None:
        try:
            while self._deadlines:
                deadline, reference, turn = self._deadlines.popleft()
                time.sleep(max(0, deadline - time.monotonic()))
                _warn_if_kept(reference(), turn)
        finally:
            self._is_running.release()
        # Another thread may have added a deadline after the loop's last check.
        self._start()


def watch(hold: Hold) -> None:
    _WATCHERS[0].add(hold)


def _warn_if_kept(hold: Hold | None, turn: int) -> None:
    if hold is None or hold.was_overdue or not hold.is_kept_by_transaction(turn):
        return
    hold.was_overdue = True
    logging.getLogger("lockd").warning(
        "lock %s is still held %s s after its release, because a transaction that ran under it is "
        "still open: commit, roll back or close that transaction. A read after a commit begins a "
        "new one.",
        hold.name,
        DEFERRED_SECONDS_MAX,
    )


def _replace_watcher() -> None:
    """Start afresh in a forked process, which lacks its parent's thread."""
    _WATCHERS[0] = _Watcher()


_WATCHERS = [_Watcher()]
os.register_at_fork(after_in_child=_replace_watcher)
