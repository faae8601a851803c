"""Tickets on the connections of database drivers, in front of real databases."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import asyncpg
import django
import django.conf
import django.db.utils
import MySQLdb
import psycopg
import psycopg2
import pymysql
import pytest
import redis
import redis.asyncio
import sqlalchemy
import sqlalchemy.ext.asyncio
import sqlalchemy.orm

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from databases import Server

    import lockd

    # A connection through a gateway, and a function that writes on it.
    Opened = tuple[Any, Callable[[], object]]
    # An asyncio connection through a gateway, a function that writes on it, and one that closes it.
    OpenedAsync = tuple[Any, Callable[[], Awaitable[object]], Callable[[], Awaitable[object]]]

GUIDE = Path(__file__).parents[4] / "docs/reference/connection-tickets.md"

UPDATE = "update orders set shipped = true where id = 42"


@pytest.fixture
def postgres(servers: Callable[[str], Server]) -> int:
    return servers("postgres").port


@pytest.fixture
def mariadb(servers: Callable[[str], Server]) -> int:
    return servers("mariadb").port


@pytest.fixture
def redis_server(servers: Callable[[str], Server]) -> int:
    return servers("redis").port


def dbapi(connection: Any) -> Opened:
    def write() -> None:
        with connection.cursor() as cursor:
            cursor.execute(UPDATE)
        connection.commit()

    return connection, write


def of_psycopg(port: int) -> Opened:
    return dbapi(psycopg.connect(f"host=127.0.0.1 port={port} dbname=postgres user=app"))


def of_psycopg2(port: int) -> Opened:
    return dbapi(psycopg2.connect(f"host=127.0.0.1 port={port} dbname=postgres user=app"))


def engine(port: int) -> sqlalchemy.Engine:
    address = f"postgresql+psycopg://app@127.0.0.1:{port}/postgres"
    return sqlalchemy.create_engine(address, poolclass=sqlalchemy.NullPool)


def of_sqlalchemy(port: int) -> Opened:
    connection = engine(port).connect()

    def write() -> None:
        connection.exec_driver_sql(UPDATE)
        connection.commit()

    return connection, write


def of_a_session(port: int) -> Opened:
    # Bind the session to one connection, or each of its transactions could get another.
    session = sqlalchemy.orm.Session(engine(port).connect())

    def write() -> None:
        session.execute(sqlalchemy.text(UPDATE))
        session.commit()

    return session, write


def of_django(port: int) -> Opened:
    if not django.conf.settings.configured:
        django.conf.settings.configure()
        django.setup()
    server = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port}
    login = {"NAME": "postgres", "USER": "app"}
    connection = django.db.utils.ConnectionHandler({"default": server | login})["default"]

    def write() -> None:
        with connection.cursor() as cursor:
            cursor.execute(UPDATE)

    return connection, write


def of_pymysql(port: int) -> Opened:
    return dbapi(pymysql.connect(host="127.0.0.1", port=port, user="app", database="shop"))


def of_mysqlclient(port: int) -> Opened:
    return dbapi(MySQLdb.connect(host="127.0.0.1", port=port, user="app", database="shop"))


def of_redis(port: int) -> Opened:
    client = redis.Redis(port=port, max_connections=1)
    return client, lambda: client.set("order:42", "shipped")


def shows_tickets(client: lockd.Client, connect: Callable[[int], Opened], port: int) -> None:
    """A holder can write until its successor has shown a ticket."""
    (early, write_early), (late, write_late) = connect(port), connect(port)
    with closing(early), closing(late):
        with client.lock("orders/42") as lock:
            lock.show(early)
            write_early()
        with client.lock("orders/42") as lock:
            lock.show(late)
            with pytest.raises(Exception, match="stale"):
                write_early()
            write_late()


@pytest.mark.parametrize(
    "connect", [of_psycopg, of_psycopg2, of_sqlalchemy, of_a_session, of_django]
)
def test_tickets_for_postgresql(
    client: lockd.Client, postgres: int, connect: Callable[[int], Opened]
) -> None:
    shows_tickets(client, connect, postgres)


async def of_asyncpg(port: int) -> OpenedAsync:
    connection = await asyncpg.connect(host="127.0.0.1", port=port, user="app", database="postgres")
    return connection, lambda: connection.execute(UPDATE), connection.close


async def of_async_psycopg(port: int) -> OpenedAsync:
    info = f"host=127.0.0.1 port={port} dbname=postgres user=app"
    connection = await psycopg.AsyncConnection.connect(info)

    async def write() -> None:
        await connection.execute(UPDATE)
        await connection.commit()

    return connection, write, connection.close


async def of_async_sqlalchemy(port: int) -> OpenedAsync:
    address = f"postgresql+asyncpg://app@127.0.0.1:{port}/postgres"
    engine = sqlalchemy.ext.asyncio.create_async_engine(address, poolclass=sqlalchemy.NullPool)
    connection = await engine.connect()

    async def write() -> None:
        await connection.exec_driver_sql(UPDATE)
        await connection.commit()

    return connection, write, connection.close


async def of_async_session(port: int) -> OpenedAsync:
    connection, _, close = await of_async_sqlalchemy(port)
    session = sqlalchemy.ext.asyncio.AsyncSession(connection)

    async def write() -> None:
        await session.execute(sqlalchemy.text(UPDATE))
        await session.commit()

    return session, write, close


async def of_async_redis(port: int) -> OpenedAsync:
    client = redis.asyncio.Redis(port=port, max_connections=1)
    return client, lambda: client.set("order:42", "shipped"), client.aclose


async def shows_tickets_async(
    client: lockd.Client, connect: Callable[[int], Awaitable[OpenedAsync]], port: int
) -> None:
    """The same in a task."""
    early, write_early, close_early = await connect(port)
    late, write_late, close_late = await connect(port)
    async with client.lock("orders/42") as lock:
        with pytest.raises(TypeError, match=r"await lock\.ashow"):
            lock.show(early)
        await lock.ashow(early)
        await write_early()
    async with client.lock("orders/42") as lock:
        await lock.ashow(late)
        with pytest.raises(Exception, match="stale"):
            await write_early()
        await write_late()
    await close_early()
    await close_late()


@pytest.mark.parametrize(
    "connect", [of_asyncpg, of_async_psycopg, of_async_sqlalchemy, of_async_session]
)
def test_tickets_for_postgresql_in_asyncio(
    client: lockd.Client, postgres: int, connect: Callable[[int], Awaitable[OpenedAsync]]
) -> None:
    asyncio.run(shows_tickets_async(client, connect, postgres))


def test_a_ticket_that_cannot_be_shown_says_that_the_connection_was_lost(
    client: lockd.Client, postgres: int
) -> None:
    connection, _ = of_psycopg2(postgres)
    with socket.socket(fileno=os.dup(connection.fileno())) as cut:
        cut.shutdown(socket.SHUT_RDWR)
    with client.lock("orders/42") as lock, pytest.raises(psycopg2.OperationalError):
        lock.show(connection)


@pytest.mark.parametrize("connect", [of_pymysql, of_mysqlclient])
def test_tickets_for_mariadb(
    client: lockd.Client, mariadb: int, connect: Callable[[int], Opened]
) -> None:
    shows_tickets(client, connect, mariadb)


def test_tickets_for_redis(client: lockd.Client, redis_server: int) -> None:
    shows_tickets(client, of_redis, redis_server)


def test_tickets_for_redis_in_asyncio(client: lockd.Client, redis_server: int) -> None:
    asyncio.run(shows_tickets_async(client, of_async_redis, redis_server))


def test_the_example_of_fenced_ships_an_order(client: lockd.Client, postgres: int) -> None:
    _, _, section = GUIDE.read_text().partition("\n## `fenced`\n")
    program = section.partition("```python\n")[2].partition("```")[0]
    database = f"host=127.0.0.1 port={postgres} dbname=postgres user=app"
    with psycopg.connect(database, autocommit=True) as connection, client.lock("orders/42") as lock:
        lock.show(connection)
        connection.execute("update orders set shipped = false")
    with psycopg.connect(database) as connection:
        exec(program, {"client": client, "database": connection})
    with psycopg.connect(database) as connection:
        assert connection.execute("select shipped from orders").fetchall() == [(True,)]


def test_a_connection_of_an_unknown_driver_is_refused(client: lockd.Client) -> None:
    with client.lock("orders/42") as lock, pytest.raises(TypeError, match="none of django, psyc"):
        lock.show(object())
