"""The operations that a `Channel` needs from a library's connection.

They are coroutines so that one implementation of the rules serves all libraries. For a synchronous
library they never suspend, and `run` calls them without an event loop.
"""

from __future__ import annotations

import enum
from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakKeyDictionary

from lockd import _drivers
from lockd._hold import release_all, release_all_async
from lockd._proxy import unwrapped

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from lockd._block import Transaction
    from lockd._errors import LockLost
    from lockd._hold import Hold

T = TypeVar("T")


class Status(enum.Enum):
    """The state of a connection, as far as its driver reports it."""

    IDLE = enum.auto()
    OPEN = enum.auto()
    # PostgreSQL's transaction can only roll back.
    FAILED = enum.auto()
    CLOSED = enum.auto()
    # Only a statement can tell whether the transaction has failed.
    UNREPORTED = enum.auto()


# The values of libpq's `PGTransactionStatusType`, except for a statement in flight.
_LIBPQ = {0: Status.IDLE, 2: Status.OPEN, 3: Status.FAILED, 4: Status.CLOSED}
_LIBPQ_ACTIVE = 1

_NOTES: WeakKeyDictionary[object, dict[Any, Any]] = WeakKeyDictionary()


class Link:
    """A synchronous DB-API connection. Subclasses adapt the other kinds."""

    # Whether the adapter intercepts the library's calls for commit and rollback.
    sees_commits = True
    # Whether the adapter presents the tickets when the block begins another transaction.
    sees_begin = False
    is_async = False

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        # These are the library's methods, which the adapter may then override on the connection.
        self._commit: Any = getattr(connection, "commit", None)
        self._rollback: Any = getattr(connection, "rollback", None)

    def status(self) -> Status:
        return status_of(self.connection)

    def driver_connection(self) -> Any:
        """Return the driver's own connection, or `None` if the library has discarded it."""
        return self.connection

    def isolation(self) -> object:
        """Return the driver's setting of the isolation level."""
        return getattr(self.connection, "isolation_level", None)

    def keeps_snapshot(self) -> bool | None:
        """Return whether the level is REPEATABLE READ or above, if the driver knows that."""
        return None

    def notes(self) -> dict[Any, Any]:
        """Return a dictionary that lives as long as the connection."""
        return _NOTES.setdefault(self.connection, {})

    def placeholder(self, position: int) -> str:  # noqa: ARG002
        return "%s"

    async def execute(self, statement: str, *parameters: str) -> Any:
        """Return a statement's first value, or else its number of affected rows."""
        return first_value(plain_cursor(self.connection), statement, parameters)

    async def begin(self) -> None:
        """Begin a transaction, unless one is open or the driver begins one by itself."""

    async def synchronize(self) -> None:
        """Wait for the statements in flight, so that `status` is current."""

    def watch(self) -> None:
        """Note the beginning of a fenced transaction, for `may_have_committed`."""

    async def may_have_committed(self) -> bool:
        """Return whether the program may have committed since `watch`, without a statement."""
        return False

    async def commit(self) -> None:
        self._commit()

    async def rollback(self) -> None:
        self._rollback()

    def close(self) -> None:
        self.connection.close()

    async def release(self, holds: list[Hold]) -> None:
        if self.is_async:
            await release_all_async(holds)
        else:
            release_all(holds)

    async def loss(self, transaction: Transaction, error: BaseException) -> LockLost | None:
        if self.is_async:
            return await transaction.loss_async(error, transaction.holds)
        return transaction.loss(error, transaction.holds)


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that uses a synchronous link."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("internal error in lockd: a synchronous database call tried to await")


def plain_cursor(connection: Any) -> Any:
    """Return a cursor that yields tuples, and that tracers and the program's factories miss."""
    connection = unwrapped(connection)
    package = _drivers.package_of(connection)
    if package == "psycopg":
        rows = import_module("psycopg.rows").tuple_row
        return import_module("psycopg").Cursor(connection, row_factory=rows)
    if package == "psycopg2":
        return import_module("psycopg2.extensions").cursor(connection)
    if package in _drivers.MYSQL:
        return import_module(f"{package}.cursors").Cursor(connection)
    return connection.cursor()


def first_value(cursor: Any, statement: str, parameters: Sequence[str]) -> Any:
    """Execute a statement on a DB-API cursor that returns tuples, and close the cursor."""
    try:
        cursor.execute(statement, *([parameters] if parameters else []))
        return cursor.fetchone()[0] if cursor.description else cursor.rowcount
    finally:
        cursor.close()


def status_of(connection: Any) -> Status:
    """Return the status of a driver's own connection."""
    package = _drivers.package_of(connection)
    if package in _drivers.MYSQL:
        return Status.UNREPORTED if connection.open else Status.CLOSED
    if package not in ("psycopg", "psycopg2"):
        return Status.UNREPORTED
    if connection.closed:
        return Status.CLOSED
    return _LIBPQ.get(connection.info.transaction_status, Status.OPEN)


def is_active(connection: Any) -> bool:
    """Return whether a statement is in flight on a connection of psycopg."""
    return bool(connection.info.transaction_status == _LIBPQ_ACTIVE)


def status_of_asyncpg(connection: Any) -> Status:
    if connection.is_closed():
        return Status.CLOSED
    return Status.UNREPORTED if connection.is_in_transaction() else Status.IDLE
