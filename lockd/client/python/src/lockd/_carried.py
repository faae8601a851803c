"""The locks that have joined a wrapped connection's transaction, and stay held until it ends."""

import asyncio
import logging
import threading
from collections.abc import Iterable
from operator import attrgetter
from typing import Protocol
from weakref import WeakKeyDictionary

from lockd._context import Ending, bound, in_force, is_covered_by, is_unlocked_allowed
from lockd._errors import LockLost, NoLock, Outcome, lock_lost
from lockd._hold import Hold, first_reason, release_all
from lockd._waiting import current_actor

_LOSS = attrgetter("lost.reason")

# Is taken by the process's first `NoLock`, and never released.
_FIRST_NO_LOCK = threading.Lock()

_RELEASED = "it was released before this work ended"
_FAILED = (
    "its block failed before this work started, so this statement was not run, and the outcome "
    "describes that block. Under uvicorn, pass `--reset-contextvars`"
)
_NO_LOCK = (
    "a wrapped pool has refused a statement that has no lock. If it belongs to a lock's work, as "
    "in a thread, pass the lock with `lock.lend(function)`. If it needs no lock, run it in "
    "`with lockd.without_locks()`. Under `lockd lock --login`, wrap the pool with `strict=False`"
)
_OUTLIVED = (
    "a wrapped pool has refused a statement, because the block of lock {} has ended. If it belongs "
    "to that lock's work, wait for it in the block, and `lend` the lock to other threads. If it "
    "needs no lock, start it in `with lockd.without_locks()`"
)


class Joined:
    """Defers the release of locks. It refers to no connection, so that one can be collected."""

    is_explicit = False

    def __init__(self) -> None:
        self.holds: list[Hold] = []
        self.is_committing = False
        self._actor: asyncio.Task[object] | threading.Thread | None = None

    def join(self, holds: Iterable[Hold], *, pins: bool = True) -> None:
        self.note_actor()
        for hold in holds:
            if hold not in self.holds:
                self.holds.append(hold)
                hold.has_joined_pool = True
                if pins and not hold.is_inherited:
                    hold.pin(self)

    def note_actor(self) -> None:
        """Make the running thread or task the owner of the transaction."""
        self._actor = current_actor()

    def leave(self) -> list[Hold]:
        """Return the locks that are due for release."""
        # Clear `holds` last: if a signal interrupts the loop, the next call still finds the locks.
        due = [hold for hold in self.holds if hold.unpin(self)]
        self.holds, self._actor = [], None
        return due

    def abandon(self) -> None:
        """Leave without waiting for the cell, as a finalizer must."""
        release_all(self.leave(), waits=False)

    def running_outcome(self) -> Outcome | None:
        return None

    def is_callers(self) -> bool:
        # A child task that has ended, such as one of `gather`, has worked for its parent.
        actor = self._actor
        return actor is current_actor() or (isinstance(actor, asyncio.Task) and actor.done())


class Guest(Protocol):
    """A source of locks besides the context: a session's unflushed changes."""

    @property
    def holds(self) -> list[Hold]: ...


class Carried(Joined):
    """The fencing state of one connection's current transaction."""

    def __init__(self) -> None:
        super().__init__()
        # Whether the pool refuses work outside both a lock's block and `without_locks`.
        self.is_strict = True
        # A guest refers to the connection, so a strong reference would keep that in memory.
        self.guests: WeakKeyDictionary[Guest, None] = WeakKeyDictionary()
        # Whether work was refused after a loss. The pool then discards the connection, so that the
        # job's advisory locks and other session state end as after a crash.
        self.has_met_loss = False
        self.leave()

    def leave(self) -> list[Hold]:
        self.presented: list[Hold] = []
        # PostgreSQL's value of `fence.ticket` after the last presentation.
        self.passes = ""
        # Whether the server may have dropped the presented tickets.
        self.is_in_doubt = False
        self.has_writes = self.has_failed = self.is_committing = False
        # Whether the wrapper has begun this transaction for an autocommit statement.
        self.is_short = False
        # A joined lock for which a statement was refused. The rest of its work must not commit.
        self.refused: Hold | None = None
        return super().leave()

    def invite(self, guest: Guest) -> None:
        """Add a guest, and forget those that have ended."""
        active = [it for it in self.guests if it.holds]
        self.guests = WeakKeyDictionary(dict.fromkeys([*active, guest]))

    def has_callers_locks(self) -> bool:
        """Return true only if `wanted` would return the presented locks, and they are in force."""
        holds = self.holds
        if self.is_in_doubt or not holds or holds != self.presented:
            return False
        if self.guests and any(it not in holds for guest in self.guests for it in guest.holds):
            return False
        # A forked process sees its parent's locks as lost here, and so takes the full check.
        return is_covered_by(holds) and not any(map(_LOSS, holds))

    def wanted(self) -> list[Hold]:
        """Return the locks for the caller's next statement, or refuse that statement."""
        bindings = bound()
        guests = [hold for guest in self.guests for hold in guest.holds if hold.permits_writes]
        holds = list(dict.fromkeys([*self.holds, *guests, *(it.hold for it in bindings)]))
        for hold in holds:
            hold.has_seen_work = True
        self._check_not_lost(holds)
        for binding in bindings:
            if binding.is_running:
                continue
            # Read `ending` after `is_released`. Another thread sets them in the opposite order, so
            # a block that has ended normally is never mistaken for a plain release.
            is_released, ending = binding.is_released, binding.ending
            if ending is Ending.NORMAL:
                return self.wanted()
            if is_released or ending is Ending.FAILED:
                if binding.hold in self.holds:
                    self.refused = binding.hold
                raise refusal([binding.hold], _FAILED if ending else _RELEASED)
        if not self.check_context(has_locks=bool(holds)):
            return self.wanted()
        return holds

    def check_context(self, *, has_locks: bool) -> bool:
        """Raise `NoLock` unless the caller may run a statement. `has_locks` replaces a block.

        Returns false if another thread has just ended one of the caller's blocks.
        """
        strict = self.is_strict
        bindings = list(in_force(strict=strict))
        for binding in bindings:
            if binding.has_ended:
                if binding.has_lapsed(strict=strict):
                    return False
                if binding.hold in self.holds:
                    self.refused = binding.hold
                raise _no_lock(_OUTLIVED.format(binding.hold.name))
        if not (has_locks or bindings or is_unlocked_allowed(strict=strict)):
            raise _no_lock(_NO_LOCK)
        return True

    def check_commit(self) -> None:
        self._check_not_lost(self.holds)
        if self.refused:
            raise refusal([self.refused], "it was released before this transaction ended")

    def note_presented(self, holds: list[Hold]) -> None:
        for hold in holds:
            hold.fenced_transactions += hold not in self.presented
        self.presented, self.is_in_doubt = holds, False

    def record(self, outcome: Outcome) -> None:
        if outcome is Outcome.ROLLED_BACK:
            return
        for hold in self.holds:
            hold.wrapped_commits += 1
            if self.has_writes:
                hold.outcome = outcome
            else:
                hold.expose()

    def _check_not_lost(self, holds: list[Hold]) -> None:
        for hold in holds:
            # A forked process does not hear from the cell, so it leaves this check to the gateway.
            if (reason := hold.lost.reason) is not None and not hold.is_inherited:
                self.has_met_loss = True
                advice = ", so call its `release()`" if hold.binding else ""
                raise refusal([hold], reason + advice)


def _no_lock(text: str) -> NoLock:
    """Build a refusal, and log the first one, because a future that nobody reads hides it."""
    if _FIRST_NO_LOCK.acquire(blocking=False):
        logging.getLogger("lockd").warning("NoLock: %s. Only the first such error is logged.", text)
    return NoLock(text)


def refusal(holds: list[Hold], reason: str) -> LockLost:
    """Build the error for work whose lock has ended. Its outcome covers all the caller's locks."""
    outcomes = {hold.outcome for hold in [*holds, *(it.hold for it in bound())]}
    widest = (it for it in (Outcome.UNKNOWN, Outcome.COMMITTED) if it in outcomes)
    return lock_lost(
        f"lock {', '.join(hold.name for hold in holds)}: {reason} (to record a failure or start "
        "unrelated work, use `with lockd.without_locks()`)",
        next(widest, Outcome.ROLLED_BACK),
        first_reason(holds),
    )
