"""Each supported library with a pool of two connections, behind one interface.

`wrapped_libraries` completes the classes of the libraries that have a wrapped pool.

The interface is async so that one scenario serves all libraries. For a synchronous library the
coroutines never suspend, and each runs in a thread of its own.
"""

import asyncio
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, nullcontext
from typing import TYPE_CHECKING, Any
from unittest import mock

import asyncpg
import django
import django.conf
import django.db
import psycopg
import pymysql
import redis
import redis.asyncio

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine

    from databases import Server

    import lockd

POOL_SIZE = 2
PATIENCE = 100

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

    def request(self) -> Any:
        """Return the context that a framework puts around a request."""
        return nullcontext()


class Sync(Library):
    """Subclasses have `open`, which sets the pool."""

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
        with lock.fenced(self.pool if outer is None else outer) as handle:
            yield handle

    async def execute(self, handle: Any, statement: Any) -> None:
        with handle.cursor() as cursor:
            cursor.execute(statement)

    async def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        return function(*arguments)

    async def pause(self) -> None:
        time.sleep(0.005)  # noqa: ASYNC251


class Async(Library):
    """Subclasses have `opened`, which yields the pool."""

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


class Asyncpg(Async):
    def opened(self) -> Any:
        return asyncpg.create_pool(
            conninfo(self.port), min_size=POOL_SIZE, max_size=POOL_SIZE, reset=self.reset
        )

    async def reset(self, _: object) -> None:
        """Replace the pool's RESET ALL, which would hide a ticket that was left behind."""

    async def plain(self, statement: Any) -> None:
        await self.pool.execute(statement)


class RedisCommands(Library):
    kind = "redis"

    def insert(self, order: int, token: int) -> Any:
        return "RPUSH", f"order:{order}", token


class Redis(RedisCommands, Sync):
    def open(self) -> None:
        pool = redis.BlockingConnectionPool(POOL_SIZE, PATIENCE, port=self.port)
        self.closing.callback(pool.disconnect)
        self.pool = redis.Redis(connection_pool=pool)

    async def execute(self, handle: Any, statement: Any) -> None:
        handle.execute_command(*statement)

    async def plain(self, statement: Any) -> None:
        await self.execute(self.pool, statement)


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


# The libraries of `lock.fenced`.
FENCED = [Asyncpg, Redis, RedisAsync]
