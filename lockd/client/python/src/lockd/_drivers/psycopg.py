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
from lockd._drivers.versions import private_field
from lockd._errors import DefiniteError, Outcome
from lockd._proxy import unwrapped
from lockd._shown import claim, forget

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine, Iterator

    from lockd._block import Block
    from lockd._hold import Hold

_PRESENT = sql.postgres_for_transaction("%s")


class PsycopgLink(Link):
    """A connection for threads or for asyncio."""

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.is_async = isinstance(connection, psycopg.AsyncConnection)

    def keeps_snapshot(self) -> bool | None:
        level = self.connection.isolation_level
        return None if level is None else bool(level >= psycopg.IsolationLevel.REPEATABLE_READ)

    async def execute(self, statement: str, *parameters: str) -> Any:
        self._check_not_streaming()
        # The connection's own factories may trace, or use other placeholders and row types.
        kind: Any = psycopg.AsyncCursor if self.is_async else psycopg.Cursor
        cursor = kind(unwrapped(self.connection), row_factory=tuple_row)
        await self._result(cursor.execute(statement, parameters or None, prepare=False))
        await self.synchronize()
        return (await self._result(cursor.fetchone()))[0] if cursor.description else None

    async def begin(self) -> None:
        await self.synchronize()
        if self.connection.autocommit and _is_idle(self.connection):
            await self.execute(_begin_statement(self.connection))

    async def synchronize(self) -> None:
        self._check_not_streaming()
        if self.connection.closed or not _is_in_pipeline(self.connection):
            return
        # The end of a nested pipeline waits for all answers.
        if self.is_async:
            async with self.connection.pipeline():
                return
        with self.connection.pipeline():
            return

    async def commit(self) -> None:
        await self._result(self._commit())

    async def rollback(self) -> None:
        self._check_not_streaming()
        await self._result(self._rollback())

    def close(self) -> None:
        # `close()` may return a pooled connection to its pool instead.
        self.connection.pgconn.finish()

    async def outside_transaction(self, *statements: str) -> Any:
        """Run statements in autocommit mode, and return the last one's value."""
        before = self.connection.autocommit
        await self._set_autocommit(is_on=True)
        try:
            return [await self.execute(statement) for statement in statements][-1]
        finally:
            # On a lost connection, the setter's error would hide the cause of the loss.
            if not self.connection.closed:
                await self._set_autocommit(is_on=before)

    async def _set_autocommit(self, *, is_on: bool) -> None:
        if self.is_async:
            await self.connection.set_autocommit(is_on)
        else:
            self.connection.autocommit = is_on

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
    link = PsycopgLink(connection)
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

    original_wait = unwrapped(connection).wait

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
    )
    followed.hooks.enter_context(sql.replacing(unwrapped(connection), wait=wait))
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


def _is_in_transaction_block(connection: Any) -> bool:
    return bool(private_field(connection, "_num_transactions"))


def _is_in_pipeline(connection: Any) -> bool:
    return bool(connection.pgconn.pipeline_status != PipelineStatus.OFF)


def _is_idle(connection: Any) -> bool:
    return bool(connection.closed or connection.info.transaction_status == TransactionStatus.IDLE)


def show(connection: Any, hold: Hold) -> None:
    run(show_async(connection, hold))


async def show_async(connection: Any, hold: Hold) -> None:
    tickets, link = _claim(connection, hold), PsycopgLink(connection)
    if not _is_idle(connection):
        sql.expect(sql.postgres_accepted(await link.execute(_PRESENT, tickets)), hold)
        return
    echo = await link.outside_transaction(sql.postgres_for_session(tickets), sql.POSTGRES_ECHO)
    sql.expect(echo != tickets, hold)


def take_back(connection: Any) -> None:
    run(_take_back_async(connection))


async def _take_back_async(connection: Any) -> None:
    """Drop the session's tickets. A connection on which that fails is closed."""
    link = PsycopgLink(connection)
    try:
        await link.rollback()
        await link.outside_transaction(sql.POSTGRES_RESET)
    except BaseException:
        link.close()
        raise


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
        run(put_async(conn))

    async def put_async(conn: Any) -> None:
        try:
            with suppress(psycopg.Error):
                if forget(conn):
                    await _take_back_async(conn)
        finally:
            returning = putconn(conn)
            if is_async:
                await returning

    wrapper: Any = put_async if is_async else put
    wrapper.takes_tickets_back = True
    pool.putconn = wrapper
