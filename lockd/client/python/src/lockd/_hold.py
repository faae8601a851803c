"""The internal state of a held lock, which fenced transactions can keep from being released."""

import asyncio
import base64
import contextlib
import mmap
import os
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Protocol

from lockd import _lockd, _overdue
from lockd._errors import Deadlock, Error, LockLost, Outcome, Reason, lock_lost
from lockd._lockd import Held, Session
from lockd._lost import Lost
from lockd._scope import Scope
from lockd._waiting import wait, wait_async
from lockd._who import Who, who
lazy from lockd._context import Binding
lazy from lockd._sessions import Sessions

# How long to wait for the cell when asking whether a lock is still held.
QUERY_SECONDS_MAX = 3.0

# The position of the mode in a decoded ticket, and its value for a shared lock.
_MODE_AT = 37
_SHARED = 1

# Locks whose release waits for the end of a transaction, each with the scope that released it.
_DEFERRED: dict[Hold, Scope] = {}
# The locks that the program has not released. Garbage collection would otherwise release them.
_UNRELEASED: set[Hold] = set()


class Pin(Protocol):
    """Work in an open transaction, which defers the release of its lock."""

    # Whether the work is a `fenced` block, rather than a transaction on a wrapped pool.
    is_explicit: bool
    # Whether a wrapped pool's commit is in flight.
    is_committing: bool

    def running_outcome(self) -> Outcome | None:
        """Return the outcome of this work, if it is a `fenced` block around the running code."""

    def is_callers(self) -> bool:
        """Return whether the transaction belongs to the running code."""


class Hold:
    def __init__(self, held: Held, session: Session, sessions: Sessions) -> None:
        self.held = held
        self.lost = Lost(held)
        self.tokens = dict(held.tokens)
        self.name = held.tokens[0][0]
        # No gateway knows the keys of a test cell, so its tickets are never presented.
        self.is_test = sessions.test is not None
        self.is_released = False
        self.waits_for_release = True
        # Whether a wrapped pool has used the lock, so that a driver's error may mean its loss.
        self.has_joined_pool = False
        self._outcome = Outcome.ROLLED_BACK
        # Whether a wrapped pool or `fenced` has run or refused work under this lock.
        self.has_seen_work = False
        # Whether the warning of a deferred release was logged.
        self.was_overdue = False
        self.fenced_transactions = 0
        # The number of transactions on wrapped pools that may have committed.
        self.wrapped_commits = 0
        # The number of times that the lock was taken again while its release was deferred.
        self.turn = 0
        # The lock names and the owner of the acquisition.
        self.request: object = None
        # The binding that `acquire()` has made, which lasts until the release.
        self.binding: Binding | None = None
        # The bindings of all blocks that are running under this lock, including lent ones.
        self.running: set[Binding] = set()
        self._generation = _lockd.generation()
        # A byte of shared memory, which tells forked processes of the release.
        self._shared_end: mmap.mmap | None = None
        self.session = session
        # This reference keeps the sessions alive, so that they are closed at exit while a lock
        # still uses them.
        self._sessions = sessions
        self._pins: set[Pin] = set()
        # The transactions of tests that defer the release too; see `_django_tests`.
        self.test_cases: set[object] = set()

    @property
    def outcome(self) -> Outcome:
        """The state of the work under this lock. It is unknown once the program has the ticket."""
        is_in_flight = any(pin.is_committing for pin in self._pins.copy())
        return Outcome.UNKNOWN if is_in_flight else self._outcome

    @outcome.setter
    def outcome(self, outcome: Outcome) -> None:
        self._outcome = outcome

    @property
    def outcome_of_loss(self) -> Outcome:
        """The outcome that this lock's errors report: unknown if lockd saw no work under it."""
        return self.outcome if self.has_seen_work else Outcome.UNKNOWN

    @property
    def reason(self) -> Reason | None:
        value = self.held.reason()
        return None if value is None else Reason(value)

    @cached_property
    def writing_tickets(self) -> list[str]:
        return [it for it in self.held.ticket.split() if not _is_shared(it)]

    @cached_property
    def permits_writes(self) -> bool:
        return bool(self.writing_tickets)

    @property
    def is_inherited(self) -> bool:
        """Whether the lock belongs to a process that has forked this one."""
        return self._generation != _lockd.generation()

    @property
    def is_kept_only_for_test(self) -> bool:
        return self.is_released and bool(self.test_cases) and not self._pins

    def is_kept_by_transaction(self, turn: int) -> bool:
        """Return whether an open transaction still defers the release made in this `turn`."""
        is_deferred = self.is_released and turn == self.turn and bool(self._pins)
        return is_deferred and not self.lost.is_set()

    @property
    def is_due(self) -> bool:
        """Whether nothing defers the release any more."""
        return self.is_released and not (self._pins or self.test_cases)

    def keep_until_release(self) -> None:
        _UNRELEASED.add(self)

    def share_with_child(self) -> None:
        self.expose()
        if self._shared_end is None:
            self._shared_end = mmap.mmap(-1, 1)

    def stop_bindings(self) -> None:
        for binding in self.running.copy():
            binding.stop()

    def has_ended(self, turn: int) -> bool:
        """Return whether the program has released the lock since it took it in this turn."""
        has_parent_ended = self._shared_end is not None and bool(self._shared_end[0])
        return self.is_released or turn != self.turn or has_parent_ended

    def take_again(self, releaser: Scope, at_most: float | None) -> bool:
        """Cancel a release that only a test, or the caller's own wrapped transactions, defer."""
        pins = self._pins.copy()
        is_own = bool(pins) and all(not pin.is_explicit and pin.is_callers() for pin in pins)
        is_own = is_own and releaser.is_current()
        if not (is_own or self.is_kept_only_for_test):
            return False
        self.held.restart_limit(at_most)
        if is_own:
            self.check_not_lost(self.outcome)
        elif self.lost.is_set():
            return False
        # Of a test's threads, only the one that removes the entry gets the lock.
        if (scope := _DEFERRED.pop(self, None)) is None:
            return False
        scope.close()
        self.turn += 1
        self.is_released, self._shared_end = False, None
        return True

    def check(self, outcome: Outcome | None = None) -> None:
        """Raise `LockLost` unless the lock is held.

        By default, the error has the outcome of the running block, or else of the whole lock.
        """
        if outcome is None:
            running = filter(None, (pin.running_outcome() for pin in self._pins.copy()))
            outcome = next(running, self.outcome_of_loss)
        self.check_not_lost(outcome)
        if self.is_released:
            raise lock_lost(f"lock {self.name}: it was released by this program", outcome)

    def check_not_lost(self, outcome: Outcome) -> None:
        if (reason := self.lost.reason) is not None:
            raise lock_lost(f"lock {self.name}: {reason}", outcome, self.reason)

    def expose(self) -> None:
        """Note that the ticket may be used on a connection where no commit is observed."""
        if self._outcome is Outcome.ROLLED_BACK:
            self.outcome = Outcome.UNKNOWN

    @contextlib.contextmanager
    def reporting_outcome(self) -> Iterator[None]:
        """Add this lock's name and outcome to the errors of the Rust client."""
        try:
            yield
        except Error as error:
            error.args = (f"lock {self.name}: {error.args[0]}", *error.args[1:])
            error.outcome = self.outcome_of_loss
            if isinstance(error, LockLost):
                error.reason = self.reason
            raise

    def release(self, *, waits: bool = True) -> None:
        self.waits_for_release &= bool(waits)
        if self._begin_release():
            with self.reporting_outcome():
                wait(self.held.release())

    async def arelease(self, *, waits: bool = True) -> None:
        self.waits_for_release &= bool(waits)
        if self._begin_release():
            with self.reporting_outcome():
                await wait_async(self.held.release())

    def _begin_release(self) -> bool:
        """Return whether the caller must now release the lock and await the confirmation."""
        self.is_released = True
        self.stop_bindings()
        _UNRELEASED.discard(self)
        if self.is_inherited:
            return False
        if self._shared_end is not None:
            self._shared_end[0] = 1
        if (self._pins or self.test_cases) and self not in _DEFERRED:
            _DEFERRED[self] = Scope(self)
            if self._pins:
                _overdue.watch(self)
        # Read the pins again, because another thread may have ended the transaction meanwhile.
        if self._pins or self.test_cases:
            self.check_not_lost(self.outcome_of_loss)
            return False
        if scope := _DEFERRED.pop(self, None):
            scope.close()
        return self.waits_for_release or not self.held.try_release_without_waiting()

    def pin(self, pin: Pin) -> None:
        """Defer a release until `unpin`."""
        self.has_seen_work = True
        self._pins.add(pin)

    def unpin(self, pin: Pin) -> bool:
        """Return whether a deferred release is due now."""
        if pin not in self._pins:
            return False
        self._pins.discard(pin)
        return self.is_released and not self._pins

    def is_kept_by_caller(self, *, has_released: bool) -> bool:
        """Return whether the running code is inside a transaction that keeps this lock."""
        return any(
            (has_released or pin.is_callers())
            if pin.is_explicit
            else (has_released and pin.is_callers())
            for pin in self._pins.copy()
        )

    def is_taken_away(self) -> bool:
        """Ask the cell, because the database may notice a new holder before this client does."""
        with contextlib.suppress(Error, TimeoutError):
            if not self.lost.is_set():
                return self._is_missing(who(wait(self.session.who(self.name), QUERY_SECONDS_MAX)))
        return self.lost.is_set()

    async def is_taken_away_async(self) -> bool:
        with contextlib.suppress(Error, TimeoutError):
            if not self.lost.is_set():
                query = wait_async(self.session.who(self.name))
                return self._is_missing(who(await asyncio.wait_for(query, QUERY_SECONDS_MAX)))
        return self.lost.is_set()

    def _is_missing(self, found: Who | None) -> bool:
        # Locks that were acquired together end together, so the first one stands for all.
        return found is None or all(it.token != self.tokens[self.name] for it in found.holders)


def _is_shared(ticket: str) -> bool:
    return base64.urlsafe_b64decode(ticket.partition(".")[2] + "==")[_MODE_AT] == _SHARED


def first_reason(holds: Iterable[Hold]) -> Reason | None:
    return next(filter(None, (hold.reason for hold in holds)), None)


def take_deferred(session: Session, request: object, at_most: float | None) -> Hold | None:
    """Return the lock of an equal request, if the caller's open transaction has kept it."""
    for hold, scope in _DEFERRED.copy().items():
        is_same = hold.session is session and hold.request == request
        if is_same and hold.take_again(scope, at_most):
            return hold
    return None


def due_releases() -> list[Hold]:
    """Return the deferred releases that an interruption has left undone."""
    return [hold for hold in _DEFERRED.copy() if hold.is_due]


def release_kept_for_tests(names: list[str]) -> None:
    """Complete the releases that only a test defers, before a request would notice the delay."""
    for hold in _DEFERRED.copy():
        is_due = hold.is_kept_only_for_test and any(it in hold.tokens for it in names)
        if is_due and (scope := _DEFERRED.pop(hold, None)):
            scope.close()
            hold.test_cases.clear()
            release_all([hold])


def check_not_deferred(session: Session, names: Iterable[str]) -> None:
    """Refuse a wait for a lock that only the caller's own open transaction keeps."""
    for hold, scope in _DEFERRED.copy().items():
        is_wanted = hold.session is session and any(it in hold.tokens for it in names)
        if is_wanted and hold.is_kept_by_caller(has_released=scope.is_current()):
            raise Deadlock(
                f"lock {hold.name} is kept until the enclosing transaction ends, because it has "
                "fenced work there: acquire it once for the whole transaction"
            )


def _stop_inherited() -> None:
    """Make a forked process examine its parent's blocks, which end without telling it."""
    for hold in _UNRELEASED.copy():
        hold.stop_bindings()


os.register_at_fork(after_in_child=_stop_inherited)


# The two release functions below ignore errors: the transaction is over, so a lock loss that they
# find cannot have affected its writes.


def release_all(holds: list[Hold], *, waits: bool = True) -> None:
    for hold in holds:
        with contextlib.suppress(Error):
            hold.release(waits=waits)


async def release_all_async(holds: list[Hold]) -> None:
    if holds:
        releases = asyncio.gather(*(hold.arelease() for hold in holds), return_exceptions=True)
        await asyncio.shield(releases)
