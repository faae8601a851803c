"""Each supported library with a pool of two connections, behind one interface.

The interface is async so that one scenario serves all libraries. For a synchronous library the
coroutines never suspend, and each runs in a thread of its own.
"""

from __future__ import annotations

import asyncio
import itertools
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any
from unittest import mock

import asyncpg
import django
import django.conf
import django.core.signals
import django.db
import django.db.transaction
import MySQLdb
import psycopg
import psycopg2.pool
import psycopg_pool
import pymysql
import redis
import redis.asyncio
import sqlalchemy
import sqlalchemy.ext.asyncio
import sqlalchemy.orm

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine, Iterator

    from databases import Server

    import lockd

POOL_SIZE = 2
PATIENCE = 100
READ_COMMITTED = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"

# Numbers of orders that no other test has used.
ORDERS = itertools.count(1000)

_ALIASES = itertools.count()


def conninfo(port: int) -> str:
    return f"postgresql://app@127.0.0.1:{port}/postgres"


def connect_mariadb(port: int, **options: Any) -> Any:
    # Without `ssl_disabled`, each connection loads the system's certificates.
    login = {"user": "app", "database": "shop", "ssl_disabled": True}
    return pymysql.connect(host="127.0.0.1", port=port, **login, **options)


def written(server: Server, order: int) -> list[int]:
    """Return the tokens of the committed writes to an order, oldest first."""
    if server.kind == "redis":
        with redis.Redis(port=server.port) as client:
            return [int(token) for token in client.lrange(f"order:{order}", 0, -1)]
    is_postgres = server.kind == "postgres"
    connection = (
        psycopg.connect(conninfo(server.port)) if is_postgres else connect_mariadb(server.port)
    )
    with closing(connection), connection.cursor() as cursor:
        cursor.execute(f"select token from writes where id = {order} order by n")
        return [token for (token,) in cursor.fetchall()]


def django_alias(port: int, **settings: Any) -> str:
    """Add a database to Django's settings, by default PostgreSQL."""
    if not django.conf.settings.configured:
        django.conf.settings.configure()
        django.setup()
    server = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port}
    database = server | {"NAME": "postgres", "USER": "app"} | settings
    alias, connections = f"shop{next(_ALIASES)}", django.db.connections
    connections.settings[alias] = connections.configure_settings({"default": database})["default"]
    return alias


def unaware() -> Any:
    """Hide losses from the client, like a pause that begins just after each of its checks."""
    return mock.patch("lockd.Lost.reason", None)


def finish(scenario: Coroutine[Any, Any, None]) -> None:
    """Run the scenario of a synchronous library."""
    try:
        scenario.send(None)
    except StopIteration:
        return
    raise AssertionError("a synchronous scenario has suspended")


class Library:
    """The part of the interface that is the same for all libraries."""

    kind = "postgres"

    def __init__(self, port: int) -> None:
        self.port = port
        self.closing = ExitStack()

    def insert(self, order: int, token: int) -> Any:
        return f"insert into writes (id, token) values ({order}, {token})"

    def session_set(self, ticket: str) -> Any:
        name = "fence.ticket" if self.kind == "postgres" else "@fence_ticket"
        return f"SET {name} = '{ticket}'"

    def request(self) -> Any:
        """Return the context that a framework puts around a request."""
        return nullcontext()


class Sync(Library):
    """Subclasses have `open`, `source`, and `autocommit`, which borrow from the pool."""

    def run(self, *scenarios: Coroutine[Any, Any, None]) -> None:
        with self.closing:
            self.open()
            with ThreadPoolExecutor(len(scenarios)) as threads:
                list(threads.map(finish, scenarios))

    @asynccontextmanager
    async def lock(self, client: lockd.Client, order: int) -> AsyncIterator[lockd.Lock]:
        with client.lock(f"orders/{order}", wait=PATIENCE) as lock:
            yield lock

    @asynccontextmanager
    async def fenced(self, lock: lockd.Lock, outer: object = None) -> AsyncIterator[Any]:
        with self.source() if outer is None else nullcontext(outer) as source:
            with lock.fenced(source) as handle:
                yield handle

    def source(self) -> Any:
        return nullcontext(self.pool)

    async def execute(self, handle: Any, statement: Any) -> None:
        with handle.cursor() as cursor:
            cursor.execute(statement)

    async def plain(self, statement: Any) -> None:
        """Run one statement on any connection of the pool, and commit it."""
        with self.autocommit() as handle:
            await self.execute(handle, statement)

    async def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        return function(*arguments)

    async def pause(self) -> None:
        time.sleep(0.005)  # noqa: ASYNC251


class Async(Library):
    """Subclasses have `opened`, which yields the pool, and `plain`."""

    def run(self, *scenarios: Coroutine[Any, Any, None]) -> None:
        async def main() -> None:
            async with self.opened() as self.pool:
                await asyncio.gather(*scenarios)

        asyncio.run(main())

    def lock(self, client: lockd.Client, order: int) -> Any:
        return client.lock(f"orders/{order}", wait=PATIENCE)

    def fenced(self, lock: lockd.Lock, outer: object = None) -> Any:
        return lock.fenced(self.pool if outer is None else outer)

    async def execute(self, handle: Any, statement: Any) -> None:
        await handle.execute(statement)

    async def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        return await asyncio.to_thread(function, *arguments)

    async def pause(self) -> None:
        await asyncio.sleep(0.005)


class SqlAlchemy(Sync):
    url = "postgresql+psycopg://app@127.0.0.1:{}/postgres"

    def open(self) -> None:
        size = {"pool_size": POOL_SIZE, "max_overflow": 0, "pool_timeout": PATIENCE}
        options = {"ssl_disabled": True} if self.kind == "mariadb" else {}
        self.pool = sqlalchemy.create_engine(
            self.url.format(self.port), connect_args=options, **size
        )
        self.closing.callback(self.pool.dispose)

    def autocommit(self) -> Any:
        return self.pool.connect().execution_options(isolation_level="AUTOCOMMIT")

    async def execute(self, handle: Any, statement: Any) -> None:
        handle.execute(sqlalchemy.text(statement))


class SqlAlchemySession(SqlAlchemy):
    url = "postgresql+psycopg2://app@127.0.0.1:{}/postgres"

    @contextmanager
    def source(self) -> Iterator[Any]:
        with sqlalchemy.orm.Session(self.pool) as session:
            session.execute(sqlalchemy.text("select count(*) from orders"))
            yield session


class SqlAlchemyMariaDb(SqlAlchemy):
    kind = "mariadb"
    url = "mysql+pymysql://app@127.0.0.1:{}/shop"


class SqlAlchemyAsync(Async):
    url = "postgresql+asyncpg://app@127.0.0.1:{}/postgres"

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Any]:
        url = self.url.format(self.port)
        size = {"pool_size": POOL_SIZE, "max_overflow": 0, "pool_timeout": PATIENCE}
        engine = sqlalchemy.ext.asyncio.create_async_engine(url, **size)
        try:
            yield engine
        finally:
            await engine.dispose()

    async def execute(self, handle: Any, statement: Any) -> None:
        await handle.execute(sqlalchemy.text(statement))

    async def plain(self, statement: Any) -> None:
        async with self.pool.connect() as connection:
            await connection.execution_options(isolation_level="AUTOCOMMIT")
            await self.execute(connection, statement)


class SqlAlchemyAsyncMariaDb(SqlAlchemyAsync):
    kind = "mariadb"
    url = "mysql+asyncmy://app@127.0.0.1:{}/shop"


class DjangoPool(Sync):
    def open(self) -> None:
        pool = {"min_size": POOL_SIZE, "max_size": POOL_SIZE, "timeout": PATIENCE}
        self.alias = django_alias(self.port, OPTIONS={"pool": pool})
        self.closing.callback(django.db.connections[self.alias].close_pool)

    @contextmanager
    def autocommit(self) -> Iterator[Any]:
        try:
            yield django.db.connections[self.alias]
        finally:
            django.core.signals.request_finished.send(None)

    def source(self) -> Any:
        return self.autocommit()


class DjangoAtomicRequests(DjangoPool):
    @contextmanager
    def request(self) -> Iterator[None]:
        with self.autocommit(), django.db.transaction.atomic(using=self.alias):
            yield

    def source(self) -> Any:
        connection = django.db.connections[self.alias]
        return nullcontext(connection) if connection.in_atomic_block else self.autocommit()


class DjangoMaxAge(DjangoPool):
    """Requests take turns on two persistent connections, as on a server with two threads."""

    def database(self) -> dict[str, Any]:
        return {}

    def open(self) -> None:
        self.alias = django_alias(self.port, CONN_MAX_AGE=600, **self.database())
        self.idle: queue.Queue[Any] = queue.Queue()
        for _ in range(POOL_SIZE):
            connection = django.db.connections.create_connection(self.alias)
            connection.inc_thread_sharing()
            self.closing.callback(connection.close)
            self.idle.put(connection)

    @contextmanager
    def autocommit(self) -> Iterator[Any]:
        connection = django.db.connections[self.alias] = self.idle.get(timeout=PATIENCE)
        try:
            with super().autocommit():
                yield connection
        finally:
            del django.db.connections[self.alias]
            self.idle.put(connection)


class DjangoMariaDb(DjangoMaxAge, DjangoAtomicRequests):
    """Uses mysqlclient, or PyMySQL with the option `--pymysql-as-mysqldb`."""

    kind = "mariadb"

    def database(self) -> dict[str, Any]:
        options = {"ssl_disabled": True} if MySQLdb is pymysql else {}
        return {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "OPTIONS": options}


class Psycopg(Sync):
    def open(self) -> None:
        options = {"min_size": POOL_SIZE, "timeout": PATIENCE, "kwargs": {"autocommit": True}}
        pool = psycopg_pool.ConnectionPool(conninfo(self.port), open=False, **options)
        self.pool = self.closing.enter_context(pool)

    def autocommit(self) -> Any:
        return self.pool.connection()


class PsycopgAsync(Async):
    def opened(self) -> Any:
        options = {"min_size": POOL_SIZE, "timeout": PATIENCE, "kwargs": {"autocommit": True}}
        return psycopg_pool.AsyncConnectionPool(conninfo(self.port), open=False, **options)

    async def plain(self, statement: Any) -> None:
        async with self.pool.connection() as connection:
            await connection.execute(statement)


class Psycopg2(Sync):
    def open(self) -> None:
        self.pool = psycopg2.pool.ThreadedConnectionPool(POOL_SIZE, POOL_SIZE, conninfo(self.port))
        self.closing.callback(self.pool.closeall)
        # psycopg2's pool raises an error instead of waiting when it is exhausted, so wait on a
        # semaphore.
        self.free = threading.Semaphore(POOL_SIZE)

    @contextmanager
    def source(self) -> Iterator[Any]:
        with self.free:
            yield self.pool

    @contextmanager
    def autocommit(self) -> Iterator[Any]:
        with self.free:
            connection = self.pool.getconn()
            try:
                connection.autocommit = True
                yield connection
            finally:
                self.pool.putconn(connection)


class Asyncpg(Async):
    def opened(self) -> Any:
        reset = {} if asyncpg.__version__.startswith("0.29") else {"reset": self.reset}
        return asyncpg.create_pool(
            conninfo(self.port), min_size=POOL_SIZE, max_size=POOL_SIZE, **reset
        )

    async def reset(self, _: object) -> None:
        """Replace the pool's RESET ALL, which would hide a ticket that was left behind."""

    async def plain(self, statement: Any) -> None:
        await self.pool.execute(statement)


class PyMySql(Sync):
    """PyMySQL has no pool, so this is the simplest one."""

    kind = "mariadb"

    def open(self) -> None:
        self.idle: queue.Queue[Any] = queue.Queue()
        for _ in range(POOL_SIZE):
            self.idle.put(self.connect())
        self.closing.callback(lambda: [it.close() for it in self.idle.queue])

    def connect(self) -> Any:
        return connect_mariadb(self.port, autocommit=True, init_command=READ_COMMITTED)

    @contextmanager
    def autocommit(self) -> Iterator[Any]:
        connection = self.idle.get(timeout=PATIENCE)
        try:
            yield connection
        finally:
            self.idle.put(connection if self.is_usable(connection) else self.connect())

    def is_usable(self, connection: Any) -> bool:
        return connection.open

    def source(self) -> Any:
        return self.autocommit()


class Mysqlclient(PyMySql):
    def connect(self) -> Any:
        login = {"host": "127.0.0.1", "port": self.port, "user": "app", "database": "shop"}
        return MySQLdb.connect(**login, autocommit=True, init_command=READ_COMMITTED)

    def is_usable(self, connection: Any) -> bool:
        """Ask the server, because `open` stays true after a connection has broken."""
        try:
            connection.ping()
        except MySQLdb.Error:
            return False
        return True


class RedisCommands(Library):
    kind = "redis"

    def insert(self, order: int, token: int) -> Any:
        return "RPUSH", f"order:{order}", token

    def session_set(self, ticket: str) -> Any:
        return "FENCE", "TICKET", ticket


class Redis(RedisCommands, Sync):
    def open(self) -> None:
        pool = redis.BlockingConnectionPool(POOL_SIZE, PATIENCE, port=self.port)
        self.closing.callback(pool.disconnect)
        self.pool = redis.Redis(connection_pool=pool)

    def autocommit(self) -> Any:
        return nullcontext(self.pool)

    async def execute(self, handle: Any, statement: Any) -> None:
        handle.execute_command(*statement)


class RedisAsync(RedisCommands, Async):
    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Any]:
        pool = redis.asyncio.BlockingConnectionPool(POOL_SIZE, PATIENCE, port=self.port)
        try:
            yield redis.asyncio.Redis(connection_pool=pool)
        finally:
            await pool.disconnect()

    async def execute(self, handle: Any, statement: Any) -> None:
        await handle.execute_command(*statement)

    async def plain(self, statement: Any) -> None:
        await self.execute(self.pool, statement)


ALL = [
    SqlAlchemy,
    SqlAlchemySession,
    SqlAlchemyMariaDb,
    SqlAlchemyAsync,
    DjangoPool,
    DjangoAtomicRequests,
    DjangoMaxAge,
    DjangoMariaDb,
    Psycopg,
    PsycopgAsync,
    Psycopg2,
    Asyncpg,
    PyMySql,
    Mysqlclient,
    Redis,
    RedisAsync,
]
