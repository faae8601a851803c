"""Connections and pools of asyncpg."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

from lockd._drivers import Target, sql
from lockd._drivers.channel import fencing_async
from lockd._drivers.channel_postgres import PostgresChannel
from lockd._drivers.link import Link, Status, status_of_asyncpg
from lockd._shown import claim

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from contextlib import ExitStack

    from lockd._block import Block
    from lockd._hold import Hold

_PRESENT = sql.postgres_for_transaction("$1")


class _Link(Link):
    # asyncpg's connections have no such calls, but a block can send COMMIT as a statement.
    sees_commits = False
    is_async = True

    def __init__(self, connection: Any, hooks: ExitStack) -> None:
        # A pool's proxy stops working when its connection breaks.
        super().__init__(getattr(connection, "_con", None) or connection)
        # The program can nest `connection.transaction()` only in a transaction of this kind.
        self._transaction: Any = None
        self._has_seen_commit = False
        self.connection.add_query_logger(self._observe)
        hooks.callback(self.connection.remove_query_logger, self._observe)

    def watch(self) -> None:
        self._has_seen_commit = False

    async def may_have_committed(self) -> bool:
        # asyncpg calls its loggers in the next iteration of the event loop.
        await asyncio.sleep(0)
        return self._has_seen_commit

    def _observe(self, record: Any) -> None:
        self._has_seen_commit |= sql.may_commit_in_postgres(record.query)

    def status(self) -> Status:
        return status_of_asyncpg(self.connection)

    def placeholder(self, position: int) -> str:
        return f"${position}"

    async def execute(self, statement: str, *parameters: str) -> Any:
        if statement.startswith(("SELECT", "SHOW")):
            return await self.connection.fetchval(statement, *parameters)
        return await self.connection.execute(statement)

    async def begin(self) -> None:
        if self._transaction is None:
            self._transaction = self.connection.transaction()
            await self._transaction.start()
        elif self.status() is Status.IDLE:
            await self.execute("BEGIN")

    async def commit(self) -> None:
        await self._transaction.commit()

    async def rollback(self) -> None:
        transaction, self._transaction = self._transaction, None
        with suppress(Exception):
            await transaction.rollback()
            return
        # Send a plain ROLLBACK, because asyncpg refuses `transaction.rollback()` after a failed or
        # cancelled BEGIN or COMMIT.
        await self.execute("ROLLBACK")

    def close(self) -> None:
        self.connection.terminate()


def resolve(target: Any) -> Target:
    return Target(target, target if _is_pool(target) else None)


@asynccontextmanager
async def transaction_async(target: Any, block: Block) -> AsyncIterator[Any]:
    if _is_pool(target):
        async with target.acquire() as connection, transaction_async(connection, block):
            yield connection
        return
    if not block.is_nested:
        if target.is_in_transaction():
            raise sql.in_transaction_block()
        followed = block.transaction
        followed.adapter = PostgresChannel(_Link(target, followed.hooks), followed)
    async with fencing_async(block.transaction.adapter, block):
        yield target


async def show_async(connection: Any, hold: Hold) -> None:
    if _is_pool(connection):
        raise TypeError(f"{type(connection)} is a pool: use `lock.fenced(pool)`")
    # A pool makes a proxy for each checkout, and its RESET ALL drops the tickets afterwards.
    inner = getattr(connection, "_con", None)
    tickets = claim(connection, hold) if inner is None else claim(inner, hold, loan=connection)
    if connection.is_in_transaction():
        sql.expect(sql.postgres_accepted(await connection.fetchval(_PRESENT, tickets)), hold)
        return
    await connection.execute(sql.postgres_for_session(tickets))
    sql.expect(await connection.fetchval(sql.POSTGRES_ECHO) != tickets, hold)


def _is_pool(target: Any) -> bool:
    return not hasattr(type(target), "get_server_pid")
