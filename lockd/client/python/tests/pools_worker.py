"""Measures a wrapped or a plain pool for the benchmark of wrapped pools, which xtask runs.

The argument is the gateway's URL. The first line of output lists the drivers. Each line of input,
`DRIVER WORKLOAD SIDE COUNT`, is answered with the CPU time of COUNT operations in nanoseconds.
SIDE is `plain`, or the number of locks under which the wrapped pool runs.
"""

import asyncio
import functools
import itertools
import json
import sys
import time
from contextlib import ExitStack, asynccontextmanager, closing, nullcontext
from typing import TYPE_CHECKING, Any

import django.db.transaction
import psycopg_pool
import sqlalchemy.ext.asyncio
from libraries import django_alias, finish

import lockd
import lockd.psycopg

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

UPDATE = "UPDATE items SET n = n + 1 WHERE id = %s"
IDS = itertools.cycle(range(1, 10_001))
BYTES = bytearray(range(256)) * 1024
DOCUMENT = {"items": [{"id": it, "name": "name", "tags": ["a", "b"]} for it in range(5000)]}
NUMBERS = tuple(range(1, 1001))
PARAMETERS = f"SELECT count(*) FROM items WHERE id IN ({', '.join('%s' for _ in NUMBERS)})"
NAMES = ", ".join(f"'customer number {it}'" for it in range(5000))
TEXT = f"SELECT count(*) FROM items WHERE id = 1 AND name IN ({NAMES});"
ROWS = "SELECT id, n, id, n, id, n, id, n, id, name FROM items"


class Driver:
    """The calls of DB-API. Subclasses have `connected`, which yields the handle for these calls."""

    is_async = False

    async def execute(self, cursor: Any, text: str, values: Any = None) -> None:
        cursor.execute(text, values)

    async def batch(self, cursor: Any, text: str, rows: list[Any]) -> None:
        cursor.executemany(text, rows)

    async def read(self, cursor: Any, text: str) -> None:
        """Fetch the rows one by one, which is the most expensive way for a wrapper."""
        cursor.execute(text)
        while row := cursor.fetchone():
            list(row)

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Psycopg(Driver):
    def __init__(self, url: sqlalchemy.URL, *, is_wrapped: bool, autocommit: bool) -> None:
        module = lockd.psycopg if is_wrapped else psycopg_pool
        kind = module.AsyncConnectionPool if self.is_async else module.ConnectionPool
        address, options = url.render_as_string(hide_password=False), {"autocommit": autocommit}
        self.pool = kind(address, min_size=1, open=not self.is_async, kwargs=options)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        with self.pool.connection() as connection:
            yield connection

    async def execute(self, connection: Any, text: str, values: Any = None) -> None:
        connection.execute(text, values)

    async def batch(self, connection: Any, text: str, rows: list[Any]) -> None:
        await super().batch(connection.cursor(), text, rows)

    async def read(self, connection: Any, text: str) -> None:
        await super().read(connection.cursor(), text)

    async def close(self) -> None:
        self.pool.close()


class AsyncPsycopg(Psycopg):
    is_async = True

    async def open(self) -> None:
        await self.pool.open()

    def connected(self) -> Any:
        return self.pool.connection()

    async def execute(self, connection: Any, text: str, values: Any = None) -> None:
        await connection.execute(text, values)

    async def batch(self, connection: Any, text: str, rows: list[Any]) -> None:
        await connection.cursor().executemany(text, rows)

    async def read(self, connection: Any, text: str) -> None:
        cursor = await connection.execute(text)
        while row := await cursor.fetchone():
            list(row)

    async def close(self) -> None:
        await self.pool.close()


class Django(Driver):
    def __init__(self, url: sqlalchemy.URL, *, is_wrapped: bool, autocommit: bool) -> None:
        engine = f"{'lockd.django' if is_wrapped else 'django.db.backends'}.{url.drivername}"
        login = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password}
        self.alias = django_alias(url.port, ENGINE=engine, **login)
        self.autocommit = autocommit

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        block = nullcontext() if self.autocommit else django.db.transaction.atomic(self.alias)
        with block:
            yield django.db.connections[self.alias]

    async def execute(self, connection: Any, text: str, values: Any = None) -> None:
        with connection.cursor() as cursor:
            cursor.execute(text, values)

    async def batch(self, connection: Any, text: str, rows: list[Any]) -> None:
        await super().batch(connection.cursor(), text, rows)

    async def read(self, connection: Any, text: str) -> None:
        await super().read(connection.cursor(), text)


class Engine(Driver):
    """SQLAlchemy with the driver's own SQL, so that no compilation hides the wrapper's cost."""

    def __init__(
        self, driver: str, url: sqlalchemy.URL, *, is_wrapped: bool, autocommit: bool
    ) -> None:
        asynchronous = sqlalchemy.ext.asyncio.create_async_engine
        create = asynchronous if self.is_async else sqlalchemy.create_engine
        options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
        engine = create(url.set(drivername=f"{url.drivername}+{driver}"), **options)
        self.engine = lockd.fence(engine) if is_wrapped else engine
        self.autocommit = autocommit

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        with self.engine.connect() if self.autocommit else self.engine.begin() as connection:
            yield connection

    async def execute(self, connection: Any, text: str, values: Any = None) -> None:
        connection.exec_driver_sql(text, values)

    batch = execute

    async def read(self, connection: Any, text: str) -> None:
        for row in connection.exec_driver_sql(text):
            list(row)

    async def close(self) -> None:
        self.engine.dispose()


class AsyncEngine(Engine):
    is_async = True

    def connected(self) -> Any:
        return self.engine.connect() if self.autocommit else self.engine.begin()

    async def execute(self, connection: Any, text: str, values: Any = None) -> None:
        own = numbered(text) if self.engine.driver == "asyncpg" else text
        await connection.exec_driver_sql(own, values)

    batch = execute

    async def read(self, connection: Any, text: str) -> None:
        for row in await connection.exec_driver_sql(text):
            list(row)

    async def close(self) -> None:
        await self.engine.dispose()


class RawCursor(Engine):
    """A driver without a pool of its own, which takes its connections from SQLAlchemy's pool."""

    execute, batch, read = Driver.execute, Driver.batch, Driver.read

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        with closing(self.engine.raw_connection()) as connection, connection.cursor() as cursor:
            yield cursor
            if not self.autocommit:
                connection.commit()


DRIVERS: dict[str, dict[str, Any]] = {
    "postgresql": {
        "psycopg": (Psycopg,),
        "psycopg-async": (AsyncPsycopg,),
        "psycopg2": (RawCursor, "psycopg2"),
        "django": (Django,),
        "sqlalchemy": (Engine, "psycopg"),
        "sqlalchemy-asyncpg": (AsyncEngine, "asyncpg"),
    },
    "mysql": {
        "pymysql": (RawCursor, "pymysql"),
        "mysqlclient": (RawCursor, "mysqldb"),
        "django": (Django,),
        "sqlalchemy": (Engine, "pymysql"),
        "sqlalchemy-asyncmy": (AsyncEngine, "asyncmy"),
    },
}


@functools.cache
def numbered(text: str) -> str:
    """Return a statement with asyncpg's placeholders."""
    return text % tuple(f"${it + 1}" for it in range(text.count("%s")))


def operation(driver: Any, workload: str, *, is_postgres: bool) -> Callable[[Any], Awaitable[None]]:
    """Return the function that runs one operation on a handle, inside its transaction."""
    length = "SELECT length(%s::{})" if is_postgres else "SELECT length(%s)"
    of_bytes, of_text = length.format("bytea"), length.format("text")
    return {
        "statement": lambda it: driver.execute(it, UPDATE, (next(IDS),)),
        "batch": lambda it: driver.batch(it, UPDATE, [(next(IDS),) for _ in range(100)]),
        "bytes": lambda it: driver.execute(it, of_bytes, (BYTES,)),
        "document": lambda it: driver.execute(it, of_text, (json.dumps(DOCUMENT),)),
        "parameters": lambda it: driver.execute(it, PARAMETERS, NUMBERS),
        "text": lambda it: driver.execute(it, TEXT),
        "rows": lambda it: driver.read(it, ROWS),
    }[workload]


class Worker:
    def __init__(self, url: str) -> None:
        self.url = sqlalchemy.make_url(url.replace("postgres:", "postgresql:", 1))
        self.drivers = DRIVERS[self.url.drivername]
        self.client = lockd.Client(ttl=600)
        self.loop = asyncio.new_event_loop()
        self.opened: dict[object, Any] = {}

    def answer(self, name: str, workload: str, side: str, count: str) -> int:
        times = []

        async def measure() -> None:
            options = {"is_wrapped": side != "plain", "autocommit": workload == "autocommit"}
            driver = await self.open(name, **options)
            times.append(await self.cpu_time(driver, workload, int(count)))

        with ExitStack() as blocks:
            if side == "0":
                blocks.enter_context(lockd.without_locks())
            for number in range(0 if side == "plain" else int(side)):
                blocks.enter_context(self.client.lock(f"pools/{number}", wait=60))
            is_async = self.drivers[name][0].is_async
            (self.loop.run_until_complete if is_async else finish)(measure())
        return times[0]

    async def open(self, name: str, **options: bool) -> Any:
        key = (name, *options.values())
        if key not in self.opened:
            kind, *arguments = self.drivers[name]
            self.opened[key] = kind(*arguments, self.url, **options)
            await self.opened[key].open()
        return self.opened[key]

    async def cpu_time(self, driver: Any, workload: str, count: int) -> int:
        if workload in ("autocommit", "transaction"):
            start = time.process_time_ns()
            for _ in range(count):
                async with driver.connected() as handle:
                    await driver.execute(handle, UPDATE, (next(IDS),))
            return time.process_time_ns() - start
        run = operation(driver, workload, is_postgres=self.url.drivername == "postgresql")
        async with driver.connected() as handle:
            await driver.execute(handle, UPDATE, (next(IDS),))
            start = time.process_time_ns()
            for _ in range(count):
                await run(handle)
            return time.process_time_ns() - start

    def close(self) -> None:
        for driver in self.opened.values():
            self.loop.run_until_complete(driver.close())
        self.loop.close()


if __name__ == "__main__":
    with closing(Worker(sys.argv[1])) as worker:
        print(*worker.drivers, flush=True)
        for line in sys.stdin:
            print(worker.answer(*line.split()), flush=True)
