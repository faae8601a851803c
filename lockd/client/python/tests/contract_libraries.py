"""The steps of the contract's programs in each SQL library."""

import asyncio
import contextvars
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import django.db
import django.db.transaction
import libraries
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import AsyncSession
from tracers import tracing

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine, Iterator

_SAVEPOINTS = itertools.count()


class Steps:
    """The steps for a DB-API connection. `ordinary` yields a transaction without lockd."""

    async def result(self, returned: Any) -> Any:
        return await returned if isinstance(self, libraries.Async) else returned

    async def value(self, handle: Any, query: str) -> Any:
        with handle.cursor() as cursor:
            cursor.execute(query)
            return cursor.fetchone()[0]

    async def insert_with(self, handle: Any, table: str, parameters: dict[str, int]) -> None:
        with handle.cursor() as cursor:
            cursor.execute(f"insert into {table} values (%(id)s)", parameters)

    async def batch(self, handle: Any, table: str, rows: list[int]) -> None:
        with handle.cursor() as cursor:
            cursor.executemany(f"insert into {table} values (%s)", [[row] for row in rows])

    async def commit(self, handle: Any) -> None:
        await self.result(handle.commit())

    async def rollback(self, handle: Any) -> None:
        await self.result(handle.rollback())

    @asynccontextmanager
    async def savepoint(self, handle: Any) -> AsyncIterator[None]:
        name = f"savepoint step_{next(_SAVEPOINTS)}"
        await self.execute(handle, name)
        try:
            yield
        except Exception:
            await self.execute(handle, f"rollback to {name}")
            raise
        await self.execute(handle, f"release {name}")

    @asynccontextmanager
    async def committing(self, handle: Any) -> AsyncIterator[Any]:
        try:
            yield handle
            await self.commit(handle)
        except Exception:
            with suppress(Exception):
                await self.rollback(handle)
            raise

    async def unrelated(self, request: Coroutine[Any, Any, None]) -> None:
        """Run a request in a context of its own: in a task, or on this thread, as FastAPI may."""
        if isinstance(self, libraries.Async):
            await contextvars.Context().run(asyncio.ensure_future, request)
        else:
            contextvars.Context().run(libraries.finish, request)


class Psycopg(Steps, libraries.Sync):
    @asynccontextmanager
    async def ordinary(self) -> AsyncIterator[Any]:
        with self.pool.connection() as connection:
            connection.autocommit = False
            async with self.committing(connection):
                yield connection


class PsycopgAsync(Steps, libraries.Async):
    async def value(self, handle: Any, query: str) -> Any:
        return (await (await handle.execute(query)).fetchone())[0]

    async def insert_with(self, handle: Any, table: str, parameters: dict[str, int]) -> None:
        await handle.execute(f"insert into {table} values (%(id)s)", parameters)

    async def batch(self, handle: Any, table: str, rows: list[int]) -> None:
        async with handle.cursor() as cursor:
            await cursor.executemany(f"insert into {table} values (%s)", [[row] for row in rows])


class Asyncpg(Steps, libraries.Asyncpg):
    """asyncpg has no calls that end a transaction from within, so these are statements."""

    @asynccontextmanager
    async def ordinary(self) -> AsyncIterator[Any]:
        async with self.pool.acquire() as connection, connection.transaction():
            yield connection

    async def value(self, handle: Any, query: str) -> Any:
        return await handle.fetchval(query)

    async def insert_with(self, handle: Any, table: str, parameters: dict[str, int]) -> None:
        await handle.execute(f"insert into {table} values ($1)", *parameters.values())

    async def batch(self, handle: Any, table: str, rows: list[int]) -> None:
        await handle.executemany(f"insert into {table} values ($1)", [[row] for row in rows])

    async def commit(self, handle: Any) -> None:
        await handle.execute("commit")

    async def rollback(self, handle: Any) -> None:
        await handle.execute("rollback")

    def savepoint(self, handle: Any) -> Any:
        return handle.transaction()


class SqlAlchemySteps(Steps):
    async def execute(self, handle: Any, statement: Any) -> None:
        await self.result(handle.execute(text(statement)))

    async def value(self, handle: Any, query: str) -> Any:
        return await self.result(handle.scalar(text(query)))

    async def insert_with(self, handle: Any, table: str, parameters: dict[str, int]) -> None:
        await self.result(handle.execute(text(f"insert into {table} values (:id)"), parameters))

    async def batch(self, handle: Any, table: str, rows: list[int]) -> None:
        insert = text(f"insert into {table} values (:id)")
        await self.result(handle.execute(insert, [{"id": row} for row in rows]))

    @asynccontextmanager
    async def savepoint(self, handle: Any) -> AsyncIterator[None]:
        with handle.begin_nested():
            yield

    @asynccontextmanager
    async def ordinary(self) -> AsyncIterator[Any]:
        with orm.Session(self.pool) as session:
            async with self.committing(session):
                yield session


class SqlAlchemy(SqlAlchemySteps, libraries.Sync):
    url = "postgresql+psycopg://app@127.0.0.1:{}/postgres"


class SqlAlchemyAsync(SqlAlchemySteps, libraries.Async):
    url = "postgresql+asyncpg://app@127.0.0.1:{}/postgres"

    @asynccontextmanager
    async def ordinary(self) -> AsyncIterator[Any]:
        async with AsyncSession(self.pool) as session, self.committing(session):
            yield session

    def savepoint(self, handle: Any) -> Any:
        return handle.begin_nested()


class Django(Steps, libraries.Sync):
    def database(self) -> dict[str, Any]:
        return {}

    def open(self) -> None:
        self.alias = libraries.django_alias(self.port, CONN_MAX_AGE=None, **self.database())
        self.connections: set[Any] = set()
        self.closing.callback(lambda: [it.close() for it in self.connections])
        self.other_thread = self.closing.enter_context(ThreadPoolExecutor(1))

    @contextmanager
    def source(self) -> Iterator[Any]:
        connection = django.db.connections[self.alias]
        if connection not in self.connections:
            connection.inc_thread_sharing()
            self.connections.add(connection)
        try:
            yield connection
        finally:
            connection.close_if_unusable_or_obsolete()

    @asynccontextmanager
    async def ordinary(self) -> AsyncIterator[Any]:
        with self.source() as connection, django.db.transaction.atomic(self.alias):
            yield connection

    @asynccontextmanager
    async def savepoint(self, _: Any) -> AsyncIterator[None]:
        with django.db.transaction.atomic(self.alias):
            yield

    async def unrelated(self, request: Coroutine[Any, Any, None]) -> None:
        self.other_thread.submit(libraries.finish, request).result()


class TracedAsyncpg(Asyncpg):
    """Runs under OpenTelemetry, which replaces the methods of asyncpg's connections."""

    def run(self, *scenarios: Coroutine[Any, Any, None]) -> None:
        with tracing():
            super().run(*scenarios)
