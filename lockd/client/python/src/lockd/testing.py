"""A cell in the test's own process, and a pytest fixture for it.

    def test_the_import_stops_when_its_lock_is_lost(lockd_cell):
        with pytest.raises(lockd.LockLost):
            run_import(after_first_row=lambda: lockd_cell.lose("import"))

While a cell runs, every `lockd.Client()` that was made without a file uses it. Without pytest,
write `with lockd.testing.Cell() as cell`. The database can be SQLite, in Django with the engine
`lockd.django.sqlite3`.

Django's `TestCase` is one transaction, which cannot present two grants of a lock. So in tests that
use a real PostgreSQL gateway instead of this cell, the client keeps a released lock until the test
ends, and the job's next run gets the same token. A call of `who`, or another client's request in
the same process, ends that grant early. To run the job again after that, or to run several jobs
through a MariaDB gateway, use `TransactionTestCase`.
"""

import contextlib
from collections.abc import Iterator
from typing import Self, Unpack

from lockd import _lockd
from lockd._client import Client
from lockd._errors import DefiniteError
from lockd._lost import holding
from lockd._options import Settings, check_settings
from lockd._sessions import Sessions, TestSessions
from lockd._waiting import wait

__all__ = ["Cell", "lockd_cell"]

# Bounds the wait for a holder to learn of its loss, which takes milliseconds.
_LOSS_SECONDS_MAX = 30


class Cell:
    """Three real nodes in memory, without network, files or certificates.

    No gateway accepts its tickets. So wrapped pools and `lock.fenced(..)` present none, work
    without a gateway, and still refuse the work of a lost lock, and work outside both a lock and
    `without_locks`. That tests the client's check, and not the database's fence. The cell's clock,
    on which `at_most` counts, follows real time.
    """

    def __init__(self) -> None:
        self._test = TestSessions(_lockd.MemoryCell())
        TestSessions.running.append(self._test)

    def client(self, **settings: Unpack[Settings]) -> Client:
        """Return a new client with a session of its own, for example to play a competitor."""
        client = Client.__new__(Client)
        client._sessions = Sessions(None, _lockd.Settings(**check_settings(settings)), self._test)
        return client

    def lose(self, name: str, reason: str = "lost in a test") -> None:
        """Take a lock from its holders. When this returns they know, and the lock is free."""
        with self.client() as observer:
            found = observer.who(name)
        if found is None or not found.holders:
            raise DefiniteError(f"cannot lose lock {name}: nobody holds it")
        holds = holding(name)
        wait(self._test.cell.break_lock(name, reason))
        for holder in found.holders:
            if lost := holds.get(holder.token):
                lost.wait(_LOSS_SECONDS_MAX)

    def close(self) -> None:
        """Close all sessions. Clients without a file return to their own configuration."""
        if self._test in TestSessions.running:
            TestSessions.running.remove(self._test)
            for sessions in list(self._test.of_clients.values()):
                for session in sessions.values():
                    wait(session.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def lockd_cell() -> Iterator[Cell]:
    """Run a lockd cell in memory for one test."""
    with Cell() as cell:
        yield cell


with contextlib.suppress(ImportError):
    import pytest

    lockd_cell = pytest.fixture(lockd_cell)
