"""The operations that a `Fence` needs from a driver's own connection."""

import asyncio
import enum
import threading
from contextlib import suppress
from functools import cached_property
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from lockd._hold import Hold, release_all, release_all_async
from lockd._libraries import MYSQL, package_of
from lockd._proxy import unwrapped


class Status(enum.Enum):
    """The state of a connection, as far as its driver reports it."""

    IDLE = enum.auto()
    OPEN = enum.auto()
    # PostgreSQL's transaction can only roll back.
    FAILED = enum.auto()
    CLOSED = enum.auto()
    # Only a statement can tell whether the transaction has failed.
    UNREPORTED = enum.auto()


# The values of libpq's `PGTransactionStatusType`.
_LIBPQ = (Status.IDLE, Status.OPEN, Status.OPEN, Status.FAILED, Status.CLOSED)
_LIBPQ_ACTIVE = 1

_NOTES: WeakKeyDictionary[object, dict[Any, Any]] = WeakKeyDictionary()


class Wire:
    """A synchronous DB-API connection. Subclasses adapt the other kinds."""

    is_async = False
    # Whether a COMMIT without an error has committed, unless the status was `FAILED`.
    reports_failure = False

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.thread_turn = threading.RLock()

    def status(self) -> Status:
        """Return the status of a MySQL driver's connection. The other drivers override this."""
        return Status.UNREPORTED if self.connection.open else Status.CLOSED

    def driver_connection(self) -> Any:
        """Return the driver's own connection, or `None` if the library has discarded it."""
        return self.connection

    def notes(self) -> dict[Any, Any]:
        """Return a dictionary that lives as long as the connection."""
        return _NOTES.setdefault(self.connection, {})

    def placeholder(self, position: int) -> str:  # noqa: ARG002
        return "%s"

    async def execute(self, statement: str, *parameters: str) -> Any:
        """Return a statement's first value, or else its number of affected rows."""
        cursor = _plain_cursor(self.connection)
        try:
            cursor.execute(statement, *([parameters] if parameters else []))
            return cursor.fetchone()[0] if cursor.description else cursor.rowcount
        finally:
            cursor.close()

    async def synchronize(self) -> None:
        """Wait for the statements in flight, so that `status` is current."""

    async def rollback(self) -> None:
        self.connection.rollback()

    def close(self) -> None:
        self.connection.close()

    async def release(self, holds: list[Hold]) -> None:
        if self.is_async:
            await release_all_async(holds)
        else:
            release_all(holds)

    def is_autocommit(self) -> bool:
        # The MySQL drivers have methods where the others have an attribute.
        inner = self.driver_connection()
        is_mysql = hasattr(inner, "get_autocommit")
        return bool(inner.get_autocommit() if is_mysql else self.connection.autocommit)

    def is_pipelining(self) -> bool:
        return False

    def is_busy(self) -> bool:
        """Return whether an interruption has left a statement's answer unread."""
        return False

    def skip_answer(self) -> None:
        """Briefly wait for an unread answer and discard it, so that the connection stays usable."""

    def text(self, statement: Any) -> str | None:
        """Return the text of a statement in any of the drivers' forms."""
        if isinstance(statement, str):
            return statement
        if hasattr(statement, "as_string"):
            # The driver reports an invalid composed statement itself.
            with suppress(Exception):
                statement = statement.as_string(self.driver_connection())
        elif hasattr(statement, "interpolations"):
            statement = " ".join(statement.strings)
        if isinstance(statement, (bytes, bytearray)):
            return statement.decode("latin-1")
        return statement if isinstance(statement, str) else None

    async def take_turn(self) -> None:
        """Keep tasks that share the connection out of each other's short transactions."""
        await self._task_turn.acquire()

    def end_turn(self) -> None:
        self._task_turn.release()

    @cached_property
    def _task_turn(self) -> asyncio.Lock:
        return asyncio.Lock()


class SqliteWire(Wire):
    reports_failure = True

    def status(self) -> Status:
        try:
            return Status.OPEN if self.connection.in_transaction else Status.IDLE
        except self.connection.Error:
            return Status.CLOSED

    def notes(self) -> dict[Any, Any]:
        return {}


def status_of_libpq(value: int) -> Status:
    """Translate a `PGTransactionStatusType`. A statement in flight counts as a transaction."""
    return _LIBPQ[value]


def is_active(connection: Any) -> bool:
    """Return whether a statement is in flight on a connection of psycopg."""
    return bool(connection.pgconn.transaction_status == _LIBPQ_ACTIVE)


def status_of_asyncpg(connection: Any) -> Status:
    if connection.is_closed():
        return Status.CLOSED
    return Status.UNREPORTED if connection.is_in_transaction() else Status.IDLE


def _plain_cursor(connection: Any) -> Any:
    """Return a cursor that yields tuples, and that tracers and the program's factories miss."""
    connection = unwrapped(connection)
    package = package_of(connection)
    if package == "psycopg2":
        return import_module("psycopg2.extensions").cursor(connection)
    if package in MYSQL:
        return import_module(f"{package}.cursors").Cursor(connection)
    return connection.cursor()
