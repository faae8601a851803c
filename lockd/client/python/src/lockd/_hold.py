"""The internal state of a held lock, which fenced transactions can keep from being released."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Protocol

from lockd._errors import Deadlock, Error, Outcome, lock_lost
from lockd._lost import Lost
from lockd._scope import Scope
from lockd._waiting import wait, wait_async
from lockd._who import who

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from lockd._lockd import Held, Session
    from lockd._sessions import Sessions
    from lockd._who import Who

# How long to wait for the cell when asking whether a lock is still held.
QUERY_SECONDS_MAX = 3.0

# Locks whose release waits for the end of a transaction, each with the scope that released it.
_DEFERRED: dict[Hold, Scope] = {}


class Pin(Protocol):
    """Work in an open transaction, which defers the release of its lock."""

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
        # Whether `show` has presented the ticket on some connection.
        self.is_shown = False
        # The state of the work under this lock. It is unknown once the program has the ticket.
        self.outcome = Outcome.ROLLED_BACK
        self.session = session
        # This reference keeps the sessions alive, so that they are closed at exit while a lock
        # still uses them.
        self._sessions = sessions
        self._pins: set[Pin] = set()

    def check(self, outcome: Outcome | None = None) -> None:
        """Raise `LockLost` unless the lock is held.

        By default, the error has the outcome of the running block, or else of the whole lock.
        """
        if outcome is None:
            running = filter(None, (pin.running_outcome() for pin in self._pins.copy()))
            outcome = next(running, self.outcome)
        self.check_not_lost(outcome)
        if self.is_released:
            raise lock_lost(f"lock {self.name}: it was released by this program", outcome)

    def check_not_lost(self, outcome: Outcome) -> None:
        if (reason := self.lost.reason) is not None:
            raise lock_lost(f"lock {self.name}: {reason}", outcome)

    def expose(self) -> None:
        """Note that the ticket may be used outside of `fenced`, where no commit is observed."""
        if self.outcome is Outcome.ROLLED_BACK:
            self.outcome = Outcome.UNKNOWN

    @contextlib.contextmanager
    def reporting_outcome(self) -> Iterator[None]:
        """Add this lock's name and outcome to the errors of the Rust client."""
        try:
            yield
        except Error as error:
            error.args = (f"lock {self.name}: {error.args[0]}", *error.args[1:])
            error.outcome = self.outcome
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
        if self._pins and self not in _DEFERRED:
            _DEFERRED[self] = Scope(self)
        # Read the pins again, because another thread may have ended the transaction meanwhile.
        if self._pins:
            self.check_not_lost(self.outcome)
            return False
        if scope := _DEFERRED.pop(self, None):
            scope.close()
        return self.waits_for_release or not self.held.try_release_without_waiting()

    def pin(self, pin: Pin) -> None:
        """Defer a release until `unpin`."""
        self._pins.add(pin)

    def unpin(self, pin: Pin) -> bool:
        """Return whether a deferred release is due now."""
        if pin not in self._pins:
            return False
        self._pins.discard(pin)
        return self.is_released and not self._pins

    def is_kept_by_caller(self) -> bool:
        """Return whether the running code is inside a transaction that keeps this lock."""
        return any(pin.is_callers() for pin in self._pins.copy())

    def is_taken_away(self) -> bool:
        """Ask the cell, because the database may notice a new holder before this client does."""
        with contextlib.suppress(Error, TimeoutError):
            if not self.lost.is_set():
                return self._is_missing(who(wait(self.session.who(self.name), QUERY_SECONDS_MAX)))
        return self.lost.is_set()

    async def is_taken_away_async(self) -> bool:
        with contextlib.suppress(Error, asyncio.TimeoutError):
            if not self.lost.is_set():
                query = wait_async(self.session.who(self.name))
                return self._is_missing(who(await asyncio.wait_for(query, QUERY_SECONDS_MAX)))
        return self.lost.is_set()

    def _is_missing(self, found: Who | None) -> bool:
        # Locks that were acquired together end together, so the first one stands for all.
        return found is None or all(it.token != self.tokens[self.name] for it in found.holders)


def check_not_deferred(session: Session, names: Iterable[str]) -> None:
    """Refuse a wait for a lock that only the caller's own open transaction keeps."""
    for hold, scope in _DEFERRED.copy().items():
        is_wanted = hold.session is session and any(it in hold.tokens for it in names)
        if is_wanted and (scope.is_current() or hold.is_kept_by_caller()):
            raise Deadlock(
                f"lock {hold.name} is kept until the enclosing transaction ends, because `fenced` "
                "used it there: acquire it once for the whole transaction"
            )


# The two release functions below ignore errors: the transaction is over, so a lock loss that they
# find cannot have affected its writes.


def release_all(holds: list[Hold]) -> None:
    for hold in holds:
        with contextlib.suppress(Error):
            hold.release()


async def release_all_async(holds: list[Hold]) -> None:
    if holds:
        releases = asyncio.gather(*(hold.arelease() for hold in holds), return_exceptions=True)
        await asyncio.shield(releases)
