"""Each library that has a wrapper. `statement` yields a connection in autocommit mode."""

from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import contract_libraries as bare
import django.core.signals
import django.db
import libraries
import MySQLdb
import psycopg
import psycopg_pool
import pymysql
import sqlalchemy.ext.asyncio
from libraries import PATIENCE, conninfo

import lockd
import lockd.psycopg

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from conftest import Cell
    from databases import Server


class Wrapped:
    def __init__(self, port: int, *, is_wrapped: bool = True, is_strict: bool = True) -> None:
        super().__init__(port)
        self.is_wrapped = is_wrapped
        # The wrapper's options. A strict pool gets none, so that the tests cover the default.
        self.options = {} if is_strict else {"strict": False}

    async def plain(self, statement: Any) -> None:
        """Run one statement on any connection of the pool, and commit it."""
        async with self.statement() as handle:
            await self.execute(handle, statement)


def pool_options() -> dict[str, Any]:
    return {"min_size": libraries.POOL_SIZE, "timeout": PATIENCE, "open": False}


def engine_options(library: Any) -> dict[str, Any]:
    size = {"pool_size": libraries.POOL_SIZE, "max_overflow": 0, "pool_timeout": PATIENCE}
    driver = {"ssl_disabled": True} if "pymysql" in library.url else {}
    return size | {"isolation_level": "READ COMMITTED", "connect_args": driver}


class Psycopg(Wrapped, bare.Psycopg):
    def open(self) -> None:
        module = lockd.psycopg if self.is_wrapped else psycopg_pool
        pool = module.ConnectionPool(conninfo(self.port), **pool_options(), **self.options)
        self.pool = self.closing.enter_context(pool)

    @asynccontextmanager
    async def statement(self) -> AsyncIterator[Any]:
        with self.pool.connection() as connection:
            connection.autocommit = True
            yield connection


class PsycopgAsync(Wrapped, bare.PsycopgAsync):
    """Uses `transaction()` blocks, where the synchronous class calls `commit()`."""

    def opened(self) -> Any:
        module = lockd.psycopg if self.is_wrapped else psycopg_pool
        options = pool_options() | {"kwargs": {"autocommit": True}}
        return module.AsyncConnectionPool(conninfo(self.port), **options, **self.options)

    def statement(self) -> Any:
        return self.pool.connection()

    @asynccontextmanager
    async def ordinary(self) -> AsyncIterator[Any]:
        async with self.pool.connection() as connection, connection.transaction() as transaction:
            yield transaction.connection

    def savepoint(self, handle: Any) -> Any:
        return handle.transaction()


class SqlAlchemy(Wrapped, bare.SqlAlchemy):
    def open(self) -> None:
        engine = sqlalchemy.create_engine(self.url.format(self.port), **engine_options(self))
        self.pool = lockd.fence(engine, **self.options) if self.is_wrapped else engine
        self.closing.callback(engine.dispose)

    @asynccontextmanager
    async def statement(self) -> AsyncIterator[Any]:
        with self.pool.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            yield connection


class SqlAlchemyPsycopg2(SqlAlchemy):
    url = "postgresql+psycopg2://app@127.0.0.1:{}/postgres"


class SqlAlchemyMariaDb(SqlAlchemy):
    kind, url = "mariadb", "mysql+pymysql://app@127.0.0.1:{}/shop"


class SqlAlchemyMysqlclient(SqlAlchemy):
    kind, url = "mariadb", "mysql+mysqldb://app@127.0.0.1:{}/shop"


class SqlAlchemyAsyncpg(Wrapped, bare.SqlAlchemyAsync):
    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Any]:
        url = self.url.format(self.port)
        engine = sqlalchemy.ext.asyncio.create_async_engine(url, **engine_options(self))
        try:
            yield lockd.fence(engine, **self.options) if self.is_wrapped else engine
        finally:
            await engine.dispose()

    def statement(self) -> Any:
        return self.pool.execution_options(isolation_level="AUTOCOMMIT").connect()


class SqlAlchemyAsyncPsycopg(SqlAlchemyAsyncpg):
    url = SqlAlchemy.url


class SqlAlchemyAsyncMariaDb(SqlAlchemyAsyncpg):
    kind, url = "mariadb", "mysql+asyncmy://app@127.0.0.1:{}/shop"


class Django(Wrapped, bare.Django):
    def database(self) -> dict[str, Any]:
        return {"ENGINE": "lockd.django.postgresql", **self.settings()} if self.is_wrapped else {}

    def settings(self) -> dict[str, Any]:
        return {"LOCKD_STRICT": False} if self.options else {}

    @asynccontextmanager
    async def statement(self) -> AsyncIterator[Any]:
        with self.source() as connection:
            yield connection


class DjangoPool(Django):
    def open(self) -> None:
        size = libraries.POOL_SIZE
        pool = {"min_size": size, "max_size": size, "timeout": PATIENCE}
        self.alias = libraries.django_alias(self.port, OPTIONS={"pool": pool}, **self.database())
        self.closing.callback(django.db.connections[self.alias].close_pool)

    @contextmanager
    def source(self) -> Iterator[Any]:
        connection = django.db.connections[self.alias]
        try:
            yield connection
        finally:
            if not connection.in_atomic_block:
                django.core.signals.request_finished.send(None)


class DjangoMariaDb(Django):
    """Uses mysqlclient, or PyMySQL with the option `--pymysql-as-mysqldb`."""

    kind = "mariadb"

    def database(self) -> dict[str, Any]:
        engine = "lockd.django.mysql" if self.is_wrapped else "django.db.backends.mysql"
        options = {"ssl_disabled": True} if MySQLdb is pymysql else {}
        return {"ENGINE": engine, "NAME": "shop", "OPTIONS": options, **self.settings()}


@contextmanager
def presenting(server: Server, lock: lockd.Lock) -> Iterator[Any]:
    """Yield a cursor in a transaction that has presented a lock's ticket, and then commit."""
    if server.kind == "postgres":
        connection = psycopg.connect(conninfo(server.port))
        statement = "SELECT set_config('fence.ticket', %s, true)"
    else:
        connection = libraries.connect_mariadb(server.port)
        statement = "SET @fence_transaction_ticket = %s"
    with connection, connection.cursor() as cursor:
        cursor.execute(statement, [lock.ticket])
        yield cursor
        connection.commit()


def succeed(cell: Cell, client: lockd.Client, server: Server, name: str) -> None:
    """Break a lock, and have the gateway admit its next holder."""
    cell.break_lock(name, "--now")
    with client.lock(name, wait=PATIENCE) as lock, presenting(server, lock):
        pass


ALL = [
    Psycopg,
    PsycopgAsync,
    SqlAlchemy,
    SqlAlchemyPsycopg2,
    SqlAlchemyMariaDb,
    SqlAlchemyMysqlclient,
    SqlAlchemyAsyncpg,
    SqlAlchemyAsyncPsycopg,
    SqlAlchemyAsyncMariaDb,
    Django,
    DjangoMariaDb,
]
