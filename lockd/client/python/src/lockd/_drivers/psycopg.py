"""Connections and pools of psycopg 3."""

from __future__ import annotations

import inspect
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import psycopg
from psycopg.pq import PipelineStatus, TransactionStatus
from psycopg.rows import tuple_row

from lockd._drivers import Target, sql
from lockd._drivers.channel import fencing, fencing_async
from lockd._drivers.channel_postgres import PostgresChannel
from lockd._drivers.link import Link, run
from lockd._errors import DefiniteError, Outcome
from lockd._shown import claim, forget

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence

    from lockd._block import Block
    from lockd._hold import Hold

_PRESENT = sql.postgres_for_transaction("%s")


class _Link(Link):
    """A connection for threads or for asyncio."""

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.is_async = isinstance(connection, psycopg.AsyncConnection)

    def keeps_snapshot(self) -> bool | None:
        level = self.connection.isolation_level
        return None if level is None else bool(level >= psycopg.IsolationLevel.REPEATABLE_READ)

    async def execute(self, statement: str, *parameters: str) -> Any:
        self._check_not_streaming()
        cursor = await self._send(statement, *parameters)
        await self.synchronize()
        return await self._first_value(cursor)

    async def begin_with(self, statements: Sequence[Sequence[str]]) -> list[Any]:
        await self.synchronize()
        connection = self.connection
        if not _is_idle(connection):
            return await super().begin_with(statements)
        statements = [[_begin_statement(connection)], *statements]
        with _without_implicit_begin(connection):
            if psycopg.Pipeline.is_supported():
                cursors = await self._send_together(statements)
            else:
                cursors = [await self._send(*statement) for statement in statements]
        return [await self._first_value(cursor) for cursor in cursors[1:]]

    async def synchronize(self) -> None:
        self._check_not_streaming()
        if not self.connection.closed and _is_in_pipeline(self.connection):
            await self._send_together([])

    async def commit(self) -> None:
        await self._result(self._commit())

    async def rollback(self) -> None:
        self._check_not_streaming()
        await self._result(self._rollback())

    def close(self) -> None:
        _close(self.connection)

    async def _send_together(self, statements: Sequence[Sequence[str]]) -> list[Any]:
        """Execute statements in one round trip, and return their cursors."""
        if self.is_async:
            async with self.connection.pipeline():
                return [await self._send(*statement) for statement in statements]
        with self.connection.pipeline():
            return [await self._send(*statement) for statement in statements]

    async def _send(self, statement: str, *parameters: str) -> Any:
        # Use a plain cursor, because the connection's own factories may use other placeholders and
        # row types.
        kind: Any = psycopg.AsyncCursor if self.is_async else psycopg.Cursor
        cursor = kind(self.connection, row_factory=tuple_row)
        return await self._result(cursor.execute(statement, parameters or None, prepare=False))

    async def _first_value(self, cursor: Any) -> Any:
        return (await self._result(cursor.fetchone()))[0] if cursor.description else None

    async def _result(self, returned: Any) -> Any:
        return await returned if self.is_async else returned

    def _check_not_streaming(self) -> None:
        """Refuse a statement that would wait for ever, behind an unfinished `stream()`."""
        connection = self.connection
        if connection.closed or _is_in_pipeline(connection):
            return
        if connection.info.transaction_status == TransactionStatus.ACTIVE:
            raise DefiniteError(
                "`fenced` cannot use the connection while a statement is running on it: finish or "
                "close `stream()` and `copy()` first"
            )


def resolve(target: Any) -> Target:
    return Target(target, target if hasattr(target, "getconn") else None)


@contextmanager
def transaction(target: Any, block: Block) -> Iterator[Any]:
    if hasattr(target, "getconn"):
        with target.connection() as connection, transaction(connection, block):
            yield connection
        return
    with _following(target, block), fencing(block.transaction.adapter, block):
        yield target


@asynccontextmanager
async def transaction_async(target: Any, block: Block) -> AsyncIterator[Any]:
    if hasattr(target, "getconn"):
        async with target.connection() as connection, transaction_async(connection, block):
            yield connection
        return
    with _following(target, block):
        async with fencing_async(block.transaction.adapter, block):
            yield target


def _following(connection: Any, block: Block) -> ExitStack:
    """Intercept the block's own commits and rollbacks, until the returned stack is closed."""
    if block.is_nested:
        return ExitStack()
    if _is_in_transaction_block(connection):
        raise sql.in_transaction_block()
    followed = block.transaction
    link = _Link(connection)
    channel = followed.adapter = PostgresChannel(link, followed)

    def intercept(original: Any, step: Callable[[], Coroutine[Any, Any, None]]) -> object:
        def call() -> object:
            # psycopg refuses a commit or rollback in a transaction block, and continues that block.
            if _is_in_transaction_block(connection):
                return original()
            return step() if link.is_async else run(step())

        return call

    async def commit() -> None:
        await channel.commit()
        await channel.resume()

    async def rollback() -> None:
        await channel.rollback()
        await channel.resume()

    def close(original: Any = connection.close) -> object:
        # `with connection` commits and closes. That is not the loss of a transaction.
        channel.is_fenced &= block.outcome is not Outcome.COMMITTED or connection.closed
        return original()

    original_wait = connection.wait

    def wait(operation: object, *arguments: object, **options: object) -> object:
        # psycopg has no hook for statements, but every cursor passes a generator to this method.
        if inspect.isgenerator(operation):
            channel.observe(inspect.getgeneratorlocals(operation).get("query"))
        return original_wait(operation, *arguments, **options)

    hooks = sql.replacing(
        connection,
        commit=intercept(connection.commit, commit),
        rollback=intercept(connection.rollback, rollback),
        close=close,
        wait=wait,
    )
    followed.hooks.enter_context(hooks)
    return followed.hooks


def _begin_statement(connection: Any) -> str:
    words = ["BEGIN"]
    if connection.isolation_level is not None:
        words.append(f"ISOLATION LEVEL {connection.isolation_level.name.replace('_', ' ')}")
    if connection.read_only is not None:
        words.append("READ ONLY" if connection.read_only else "READ WRITE")
    if connection.deferrable is not None:
        words.append("DEFERRABLE" if connection.deferrable else "NOT DEFERRABLE")
    return " ".join(words)


@contextmanager
def _without_implicit_begin(connection: Any) -> Iterator[None]:
    """Keep psycopg from adding a BEGIN of its own behind one that is only queued.

    The public setter cannot restore the value once the transaction has begun.
    """
    before, connection._autocommit = connection.autocommit, True  # noqa: SLF001
    try:
        yield
    finally:
        connection._autocommit = before  # noqa: SLF001


def _is_in_transaction_block(connection: Any) -> bool:
    return bool(getattr(connection, "_num_transactions", 0))


def _is_in_pipeline(connection: Any) -> bool:
    return bool(connection.pgconn.pipeline_status != PipelineStatus.OFF)


def _is_idle(connection: Any) -> bool:
    return bool(connection.closed or connection.info.transaction_status == TransactionStatus.IDLE)


def _value(connection: Any, query: str, *parameters: str) -> Any:
    # Use a plain cursor, because the connection's own factories may use other placeholders and row
    # types.
    with psycopg.Cursor(connection, row_factory=tuple_row) as cursor:
        return cursor.execute(query, parameters, prepare=False).fetchall()[0][0]


async def _value_async(connection: Any, query: str, *parameters: str) -> Any:
    async with psycopg.AsyncCursor(connection, row_factory=tuple_row) as cursor:
        await cursor.execute(query, parameters, prepare=False)
        return (await cursor.fetchall())[0][0]


def show(connection: Any, hold: Hold) -> None:
    tickets = _claim(connection, hold)
    if not _is_idle(connection):
        sql.expect(sql.postgres_accepted(_value(connection, _PRESENT, tickets)), hold)
        return
    with _autocommit(connection):
        connection.execute(sql.postgres_for_session(tickets))
        sql.expect(_value(connection, sql.POSTGRES_ECHO) != tickets, hold)


async def show_async(connection: Any, hold: Hold) -> None:
    tickets = _claim(connection, hold)
    if not _is_idle(connection):
        sql.expect(sql.postgres_accepted(await _value_async(connection, _PRESENT, tickets)), hold)
        return
    async with _autocommit_async(connection):
        await connection.execute(sql.postgres_for_session(tickets))
        sql.expect(await _value_async(connection, sql.POSTGRES_ECHO) != tickets, hold)


def take_back(connection: Any) -> None:
    """Drop the session's tickets. A connection on which that fails is closed."""
    try:
        connection.rollback()
        with _autocommit(connection):
            connection.execute(sql.POSTGRES_RESET)
    except BaseException:
        _close(connection)
        raise


async def _take_back_async(connection: Any) -> None:
    try:
        await connection.rollback()
        async with _autocommit_async(connection):
            await connection.execute(sql.POSTGRES_RESET)
    except BaseException:
        _close(connection)
        raise


def _close(connection: Any) -> None:
    # `close()` may return a pooled connection to its pool instead.
    connection.pgconn.finish()


@contextmanager
def _autocommit(connection: Any) -> Iterator[None]:
    """Keep psycopg from beginning a transaction, in which a session cannot change its tickets."""
    before, connection.autocommit = connection.autocommit, True
    try:
        yield
    finally:
        # On a lost connection this step would raise an error that hides why the connection was
        # lost.
        if not connection.closed:
            connection.autocommit = before


@asynccontextmanager
async def _autocommit_async(connection: Any) -> AsyncIterator[None]:
    before = connection.autocommit
    await connection.set_autocommit(True)
    try:
        yield
    finally:
        if not connection.closed:
            await connection.set_autocommit(before)


def _claim(connection: Any, hold: Hold) -> str:
    if hasattr(connection, "getconn"):
        raise TypeError(f"{type(connection)} is a pool: use `lock.fenced(pool)`")
    pool = getattr(connection, "_pool", None)
    if pool is not None and not hasattr(pool.putconn, "takes_tickets_back"):
        _hook(pool, is_async=isinstance(connection, psycopg.AsyncConnection))
    return claim(connection, hold)


def _hook(pool: Any, *, is_async: bool) -> None:
    """Wrap `putconn`, because the pool's `reset` callback can be set only at its creation."""
    putconn = pool.putconn

    def put(conn: Any) -> None:
        try:
            with suppress(psycopg.Error):
                if forget(conn):
                    take_back(conn)
        finally:
            putconn(conn)

    async def put_async(conn: Any) -> None:
        try:
            with suppress(psycopg.Error):
                if forget(conn):
                    await _take_back_async(conn)
        finally:
            await putconn(conn)

    wrapper: Any = put_async if is_async else put
    wrapper.takes_tickets_back = True
    pool.putconn = wrapper
