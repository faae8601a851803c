"""Connections and pools of psycopg2."""

from __future__ import annotations

import functools
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lockd._drivers import Target, sql
from lockd._drivers.channel import fencing
from lockd._drivers.channel_postgres import PostgresChannel
from lockd._drivers.link import Link, plain_cursor, run
from lockd._errors import UnknownError
from lockd._shown import claim

if TYPE_CHECKING:
    from collections.abc import Iterator

    from lockd._block import Block
    from lockd._hold import Hold

_psycopg2 = import_module("psycopg2")
_extensions = import_module("psycopg2.extensions")

# The value of `connection.closed` after `close()`. A broken connection has the value 2.
_CLOSED_BY_PROGRAM = 1

# The channel of each connection that is in a block, by the connection's `id`.
_CHANNELS: dict[int, PostgresChannel] = {}


class _Link(Link):
    # The methods of psycopg2's connections cannot be overridden.
    sees_commits = False
    # Detects the program's own `commit()` or `rollback()`, which invalidate all named cursors.
    # Using this cursor then raises a distinct error, even if the connection is broken.
    _witness: Any = None

    def watch(self) -> None:
        self._witness = self.connection.cursor("lockd", cursor_factory=_extensions.cursor)

    async def may_have_committed(self) -> bool:
        try:
            self._witness.execute("")
        except _psycopg2.Error as error:
            return "isn't valid anymore" in str(error)
        return False

    async def begin(self) -> None:
        if self.connection.autocommit and _is_idle(self.connection):
            await self.execute("BEGIN")

    async def synchronize(self) -> None:
        if self.connection.closed == _CLOSED_BY_PROGRAM:
            raise UnknownError(
                "the block has closed its connection, so `fenced` cannot tell whether its work "
                "was committed: close the connection after the block"
            )

    async def commit(self) -> None:
        await self._end("commit")

    async def rollback(self) -> None:
        await self._end("rollback")

    async def _end(self, statement: str) -> None:
        # In autocommit mode, psycopg2 ends only transactions that it began itself.
        if self.connection.autocommit and self.connection.status == _extensions.STATUS_READY:
            await self.execute(statement)
        else:
            getattr(self.connection, statement)()


def resolve(target: Any) -> Target:
    return Target(target, target if hasattr(target, "getconn") else None)


@contextmanager
def transaction(target: Any, block: Block) -> Iterator[Any]:
    if hasattr(target, "getconn"):
        connection = target.getconn()
        try:
            with transaction(connection, block):
                yield connection
        finally:
            block.transaction.hooks.close()
            target.putconn(connection)
        return
    followed = block.transaction
    if not block.is_nested:
        followed.adapter = PostgresChannel(_Link(target), followed)
        followed.hooks.enter_context(_observing(target, followed.adapter))
    with fencing(followed.adapter, block):
        yield target


@contextmanager
def _observing(connection: Any, channel: PostgresChannel) -> Iterator[None]:
    """Report the statements of the cursors that the connection's own factory makes meanwhile."""
    before = connection.cursor_factory
    # A subclass such as `DictConnection` has a default cursor of its own, which must stay.
    factory = before or (_extensions.cursor if type(connection) is _extensions.connection else None)
    observed = _observed(factory) if isinstance(factory, type) else factory
    connection.cursor_factory, _CHANNELS[id(connection)] = observed, channel
    try:
        yield
    finally:
        _CHANNELS.pop(id(connection), None)
        if connection.cursor_factory is observed:
            connection.cursor_factory = before


@functools.lru_cache
def _observed(cursor: Any) -> type:
    def execute(self: Any, query: object, *arguments: object, **options: object) -> object:
        if channel := _CHANNELS.get(id(self.connection)):
            channel.observe(query)
        return cursor.execute(self, query, *arguments, **options)

    return type(cursor.__name__, (cursor,), {"execute": execute})


def show(connection: Any, hold: Hold) -> None:
    if hasattr(connection, "getconn"):
        raise TypeError(f"{type(connection)} is a pool: use `lock.fenced(pool)`")
    tickets = claim(connection, hold)
    if not _is_idle(connection):
        passes = run(Link(connection).execute(sql.postgres_for_transaction("%s"), tickets))
        sql.expect(sql.postgres_accepted(passes), hold)
        return
    with _outside_transaction(connection) as cursor:
        cursor.execute(sql.postgres_for_session(tickets))
        cursor.execute(sql.POSTGRES_ECHO)
        sql.expect(cursor.fetchone()[0] != tickets, hold)


def take_back(connection: Any) -> None:
    connection.rollback()
    with _outside_transaction(connection) as cursor:
        cursor.execute(sql.POSTGRES_RESET)


@contextmanager
def _outside_transaction(connection: Any) -> Iterator[Any]:
    """Yield a cursor on an idle connection that does not begin a transaction."""
    before, connection.autocommit = connection.autocommit, True
    try:
        with plain_cursor(connection) as cursor:
            # Inside `with connection`, psycopg2 begins a transaction even in autocommit mode. It
            # does not notice this ROLLBACK, and so does not begin another.
            cursor.execute("SELECT 1")
            if not _is_idle(connection):
                cursor.execute("ROLLBACK")
            yield cursor
    finally:
        # On a lost connection this step would raise an error that hides why the connection was
        # lost.
        if not connection.closed:
            connection.rollback()
            connection.autocommit = before


def _is_idle(connection: Any) -> bool:
    return bool(connection.get_transaction_status() == _extensions.TRANSACTION_STATUS_IDLE)
