"""The safeguards of `lock.show`."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING, Any

import libraries
import psycopg
import psycopg2
import pytest
import redis
from libraries import ORDERS, POOL_SIZE, connect_mariadb, conninfo, written

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from conftest import Cell
    from databases import Server

    Servers = Callable[[str], Server]

UPDATE = "update orders set shipped = true where id = 42"

CONNECTS = [
    pytest.param("postgres", lambda port: psycopg.connect(conninfo(port)), id="psycopg"),
    pytest.param("postgres", lambda port: psycopg2.connect(conninfo(port)), id="psycopg2"),
    pytest.param("mariadb", connect_mariadb, id="pymysql"),
]


@pytest.fixture
def connection(servers: Servers) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(conninfo(servers("postgres").port), autocommit=True) as connection:
        yield connection


def take_over(cell: Cell, other: lockd.Client, servers: Servers) -> None:
    cell.break_lock("orders/42", "--now")
    with psycopg.connect(conninfo(servers("postgres").port)) as theirs:
        with other.lock("orders/42") as lock, lock.fenced(theirs):
            pass


def test_a_released_lock_is_refused(client: lockd.Client, connection: Any) -> None:
    with client.lock("orders/42") as lock:
        pass
    with pytest.raises(lockd.LockLost, match="released"):
        lock.show(connection)


@pytest.mark.parametrize(("kind", "connect"), CONNECTS)
def test_a_bare_server_gives_a_warning(
    client: lockd.Client, servers: Servers, kind: str, connect: Any
) -> None:
    with closing(connect(servers(kind).direct)) as connection, client.lock("orders/42") as lock:
        for _ in ("idle", "in a transaction"):
            with pytest.warns(RuntimeWarning, match="no gateway") as warnings:
                lock.show(connection)
            assert warnings[0].filename == __file__
            connection.cursor().execute("select count(*) from orders")


@pytest.mark.parametrize(("kind", "connect"), CONNECTS)
def test_it_works_after_a_read(
    client: lockd.Client, servers: Servers, kind: str, connect: Any
) -> None:
    with closing(connect(servers(kind).port)) as connection:
        connection.cursor().execute("set transaction isolation level read committed")
        connection.cursor().execute("select count(*) from orders")
        with client.lock("orders/42") as lock:
            lock.show(connection)
            connection.cursor().execute(UPDATE)
            connection.commit()
        with pytest.raises(Exception, match="needs a ticket"):
            connection.cursor().execute(UPDATE)


def test_it_works_in_a_block_of_psycopg2(client: lockd.Client, servers: Servers) -> None:
    server, order = servers("postgres"), next(ORDERS)
    with closing(psycopg2.connect(conninfo(server.port))) as connection:
        with client.lock("orders/42") as lock, connection:
            lock.show(connection)
            for token, end in enumerate([connection.rollback, connection.commit]):
                connection.cursor().execute(
                    f"insert into writes (id, token) values ({order}, {token})"
                )
                end()
    assert written(server, order) == [1]


def test_a_second_lock_is_added_to_the_first(
    cell: Cell, client: lockd.Client, other: lockd.Client, servers: Servers, connection: Any
) -> None:
    with pytest.raises(lockd.LockLost), client.lock("orders/42") as first:
        with client.lock("orders/43") as second:
            first.show(connection)
            second.show(connection)
            connection.execute(UPDATE)
            take_over(cell, other, servers)
            with pytest.raises(psycopg.Error, match="stale"):
                connection.execute(UPDATE)


def test_the_ticket_of_another_thread_is_not_replaced(
    client: lockd.Client, connection: Any
) -> None:
    with client.lock("orders/43") as second, ThreadPoolExecutor() as threads:
        with client.lock("orders/42") as first:
            first.show(connection)
            with pytest.raises(lockd.DefiniteError, match="another thread or task"):
                threads.submit(second.show, connection).result()
        threads.submit(second.show, connection).result()


def test_the_ticket_of_a_lost_lock_is_not_replaced(
    cell: Cell, client: lockd.Client, servers: Servers
) -> None:
    with redis.Redis(port=servers("redis").port) as shared:
        with pytest.raises(lockd.LockLost), client.lock("orders/42") as late:
            late.show(shared)
            cell.break_lock("orders/42", "--now")
            with client.lock("orders/42") as successor:
                with pytest.raises(lockd.DefiniteError, match="lost and not released"):
                    successor.show(shared)


@pytest.mark.parametrize("has_written", [False, True], ids=["refused", "session ended"])
def test_a_refusal_leaves_the_block_as_both_errors(
    cell: Cell, client: lockd.Client, other: lockd.Client, servers: Servers, has_written: bool
) -> None:
    with pytest.raises(lockd.LockLost) as caught, client.lock("orders/42") as lock:
        with psycopg.connect(conninfo(servers("postgres").port)) as connection:
            lock.show(connection)
            if has_written:
                connection.execute(UPDATE)
            take_over(cell, other, servers)
            connection.execute(UPDATE)
    assert isinstance(caught.value, psycopg.OperationalError)
    assert caught.value.sqlstate == caught.value.__cause__.sqlstate
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), lockd.LockLost)


@pytest.mark.parametrize(
    "kind",
    [
        libraries.SqlAlchemy,
        libraries.SqlAlchemySession,
        libraries.SqlAlchemyMariaDb,
        libraries.DjangoPool,
        libraries.DjangoMaxAge,
        libraries.DjangoMariaDb,
        libraries.Psycopg,
        libraries.Redis,
    ],
)
def test_a_pool_takes_the_ticket_back(client: lockd.Client, servers: Servers, kind: Any) -> None:
    library, order = kind(servers(kind.kind).port), next(ORDERS)

    async def scenario() -> None:
        with client.lock(f"orders/{order}") as lock, library.autocommit() as connection:
            lock.show(connection)
            await library.execute(connection, library.insert(order, 1))
        for _ in range(POOL_SIZE):
            with pytest.raises(Exception, match="needs a ticket"):
                await library.plain(library.insert(order, 0))

    library.run(scenario())


class AsyncpgWithReset(libraries.Asyncpg):
    reset = None


@pytest.mark.parametrize(
    ("kind", "borrow"),
    [
        (libraries.SqlAlchemyAsync, lambda engine: engine.connect()),
        (libraries.PsycopgAsync, lambda pool: pool.connection()),
        (AsyncpgWithReset, lambda pool: pool.acquire()),
        (libraries.RedisAsync, nullcontext),
    ],
)
def test_an_async_pool_takes_the_ticket_back(
    client: lockd.Client, servers: Servers, kind: Any, borrow: Any
) -> None:
    library, order = kind(servers(kind.kind).port), next(ORDERS)

    async def scenario() -> None:
        async with client.lock(f"orders/{order}") as lock, borrow(library.pool) as connection:
            await lock.ashow(connection)
            await library.execute(connection, library.insert(order, 1))
        for _ in range(POOL_SIZE):
            with pytest.raises(Exception, match="needs a ticket"):
                await library.plain(library.insert(order, 0))

    library.run(scenario())


@pytest.mark.parametrize("kind", libraries.ALL)
def test_refusals_of_all_libraries_become_lock_lost(
    client: lockd.Client, servers: Servers, connection: Any, kind: Any
) -> None:
    library, order = kind(servers(kind.kind).port), next(ORDERS)

    async def scenario() -> None:
        async with library.lock(client, order) as stale:
            pass
        with pytest.raises(lockd.LockLost, match="stale ticket") as caught:
            async with library.lock(client, order) as lock:
                async with library.fenced(lock):
                    pass
                lock.show(connection)
                await library.plain(library.session_set(stale.ticket))
        assert isinstance(caught.value, type(caught.value.__cause__))
        assert repr(caught.value)

    library.run(scenario())
