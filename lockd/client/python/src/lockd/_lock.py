"""A lock that is held."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, overload

from lockd import _events
from lockd._context import lending, unbinding
from lockd._decorator import run_within
from lockd._fencing import Fencing
from lockd._waiting import wait, wait_async
lazy from lockd._hold import Hold


class Lock(Fencing):
    """A held lock, or several that were acquired together.

    The program can be paused just after any check of the lock. So write through a wrapped pool, a
    `login` or `fenced`, or compare the token where the data is. A loss interrupts no running code.
    """

    def __init__(self, hold: Hold) -> None:
        self._hold = hold
        self._held = hold.held
        self._turn = hold.turn
        self.lost = hold.lost
        # The fencing token of each lock.
        self.tokens = dict(hold.tokens)

    @property
    def name(self) -> str:
        """Of several locks, the first one's."""
        return self._held.tokens[0][0]

    @property
    def token(self) -> int:
        """The fencing token: higher than that of every earlier grant. A reentry keeps it."""
        return self._held.tokens[0][1]

    @property
    def ticket(self) -> str:
        """The ticket for a gateway; of several locks, all tickets.

        Anyone who has it can write under the lock, so keep it out of logs. Reading it makes the
        outcome of a loss unknown.
        """
        self._hold.expose()
        return self._held.ticket

    @property
    def slot(self) -> int:
        """Which permit of a semaphore this is, counted from 0."""
        return self._held.slot

    @property
    def fenced_transactions(self) -> int:
        """The number of this process's SQL transactions that have presented the lock."""
        return self._hold.fenced_transactions

    @overload
    def lend(self) -> AbstractContextManager[None]: ...
    @overload
    def lend[F: Callable[..., Any]](self, function: F) -> F: ...
    def lend(self, function: Any = None) -> Any:
        """Bind the lock for wrapped pools, in a `with` block or in each call of a function.

        Use it for other threads. It neither keeps nor releases the lock.
        """
        if function is None:
            return lending(self._hold, self._turn)
        return run_within(function, self.lend)

    def login(self, url: str) -> str:
        """Return a database's URL or user name, with this lock in front of the user.

        A gateway fences all work of the connections that log in with it, so it serves a library
        that makes its own pool. Close them before the release. lockd does not see their commits,
        so the outcome of a loss becomes unknown.
        """
        login = self._held.login(url)
        self._hold.expose()
        return login

    def check(self) -> None:
        """Raise `LockLost` if the lock is known to be lost or released: for work in steps."""
        _events.log_unless_watched()
        self._hold.check()

    def set_metadata(self, metadata: str | bytes) -> int:
        """Put something else on the lock for others to read. Returns its version."""
        with self._hold.reporting_outcome():
            return wait(self._held.set_metadata(metadata))

    async def aset_metadata(self, metadata: str | bytes) -> int:
        with self._hold.reporting_outcome():
            return await wait_async(self._held.set_metadata(metadata))

    def release(self, *, wait: bool = True) -> None:
        """Release the lock. Raises `LockLost` if another client may have had it meanwhile.

        If a fenced transaction under this lock is still open, the release follows its end, or the
        limit `at_most`. With `wait=False`, or the option `wait_for_release=False`, the cell's
        confirmation is awaited only for a lock that is known to be lost. In those cases, a loss
        that the client has not noticed yet is not reported.
        """
        with unbinding(self._hold):
            self._hold.release(waits=wait)

    async def arelease(self, *, wait: bool = True) -> None:
        with unbinding(self._hold):
            await self._hold.arelease(waits=wait)

    def _own_hold(self) -> Hold:
        return self._hold

    def __repr__(self) -> str:
        return f"<lockd.Lock {self.name} token={self.token}>"
