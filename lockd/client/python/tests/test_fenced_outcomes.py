"""The `outcome` of errors, and the ends of a transaction that the contract's table lacks."""

from __future__ import annotations

import logging
import pickle
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import django.db
import django.db.transaction
import libraries
import psycopg
import pymysql
import pytest
import redis
import sqlalchemy
from contract_libraries import ALL, Asyncpg, DjangoMariaDb, Psycopg2, PyMySql, SqlAlchemyMariaDb
from libraries import ORDERS, PATIENCE, connect_mariadb, conninfo, written
from test_fenced_ended import Proxy, breaking, proxy  # noqa: F401
from test_fenced_postgres import insert, order  # noqa: F401

import lockd
from lockd import Outcome

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

    Servers = Callable[[str], Server]

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("kind", [it for it in ALL if it.kind == "postgres"])
def test_a_commit_without_an_answer_is_unknown(
    cell: Cell, client: lockd.Client, proxy: Proxy, kind: Any, is_lost: bool
) -> None:
    library, order = kind(proxy.port), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost if is_lost else lockd.UnknownError) as caught:
            async with library.lock(client, order) as lock, library.fenced(lock) as handle:
                await library.execute(handle, insert(order))
                proxy.end_at("COMMIT", breaking(cell, lock) if is_lost else lambda: None)
        assert caught.value.outcome is Outcome.UNKNOWN
        assert pickle.loads(pickle.dumps(caught.value)).outcome is Outcome.UNKNOWN

    library.run(scenario())


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("then", ["read", "error", "disconnection", "refused commit"])
@pytest.mark.parametrize("kind", [Psycopg2, Asyncpg])
def test_an_unseen_commit_is_not_reported_as_rolled_back(  # noqa: PLR0913, PLR0917
    cell: Cell, client: lockd.Client, proxy: Proxy, kind: Any, then: str, commits: bool
) -> None:
    library, order = kind(proxy.port), next(ORDERS)
    statements = {
        "read": "select 1",
        "error": "select 1 / 0",
        "disconnection": "select 'farewell'",
        "refused commit": "create temp table twice (n int unique initially deferred); "
        "insert into twice values (1), (1)",
    }

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost) as caught:
            async with library.lock(client, order) as lock:
                with suppress(Exception):
                    async with library.fenced(lock) as handle:
                        await library.execute(handle, insert(order))
                        if commits:
                            await library.commit(handle)
                        if then == "disconnection":
                            proxy.end_at("FAREWELL")
                        await library.execute(handle, statements[then])
                        if then == "read":
                            raise KeyError
                breaking(cell, lock)()
                lock.check()
        found = Outcome.UNKNOWN if then == "disconnection" else Outcome.COMMITTED
        assert caught.value.outcome is (found if commits else Outcome.ROLLED_BACK)

    library.run(scenario())
    assert written(proxy.upstream, order) == ([1] if commits else [])


@pytest.mark.parametrize("kind", [it for it in ALL if it.kind == "postgres"])
def test_a_commit_statement_is_not_reported_as_rolled_back(
    cell: Cell, client: lockd.Client, servers: Servers, kind: Any
) -> None:
    server, order = servers("postgres"), next(ORDERS)
    library = kind(server.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost) as caught:
            async with library.lock(client, order) as lock, library.fenced(lock) as handle:
                for statement in (insert(order), "commit", "select 1"):
                    await library.execute(handle, statement)
                breaking(cell, lock)()
        assert caught.value.outcome is not Outcome.ROLLED_BACK

    library.run(scenario())
    assert written(server, order) == [1]


@pytest.mark.parametrize("then", ["disconnection", "failed transaction"])
@pytest.mark.parametrize("kind", ALL)
def test_a_commit_statement_counts_although_the_server_cannot_confirm_it(
    cell: Cell, client: lockd.Client, servers: Servers, kind: Any, then: str
) -> None:
    server, order = servers(kind.kind), next(ORDERS)
    library, last = kind(server.port), ["begin", "select nothing"]
    if then == "disconnection":
        terminate = "select pg_terminate_backend(pg_backend_pid())"
        last = [terminate if kind.kind == "postgres" else "kill connection_id()"]

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost) as caught:
            async with library.lock(client, order) as lock, library.fenced(lock) as handle:
                with suppress(Exception):
                    for statement in (insert(order), "/* mine */ COMMIT", *last):
                        await library.execute(handle, statement)
                breaking(cell, lock)()
        assert caught.value.outcome is not Outcome.ROLLED_BACK

    library.run(scenario())
    assert written(server, order) == [1]


@pytest.mark.parametrize("is_last", [True, False])
def test_a_rollback_by_an_error_on_a_raw_cursor_prevents_the_commit(
    client: lockd.Client, servers: Servers, is_last: bool
) -> None:
    library, order = SqlAlchemyMariaDb(servers("mariadb").port), next(ORDERS)
    fails = "begin not atomic rollback; signal sqlstate '45000'; end"

    async def scenario() -> None:
        with pytest.raises(lockd.UnknownError, match="ended before its block"):
            async with library.lock(client, order) as lock, library.fenced(lock) as session:
                with session.connection().connection.cursor() as raw:
                    raw.execute(insert(order))
                    with pytest.raises(pymysql.Error, match="user-defined"):
                        raw.execute("execute immediate %s", [fails])
                    if not is_last:
                        raw.execute(f"insert into unguarded_entries values (-{order})")

    library.run(scenario())


@pytest.mark.parametrize(
    "first", ["nonsense", "select 1", "insert into nowhere values (1)", "do 0"]
)
def test_a_statement_that_opens_no_table_does_not_end_the_transaction(
    client: lockd.Client, servers: Servers, order: int, first: str
) -> None:
    server = servers("mariadb")
    with connect_mariadb(server.port) as connection:
        with client.lock(f"orders/{order}") as lock, lock.fenced(connection):
            with suppress(pymysql.Error):
                connection.cursor().execute(first)
            connection.cursor().execute(insert(order))
    assert written(server, order) == [1]


def test_a_refused_commit_passes_unchanged(client: lockd.Client, servers: Servers) -> None:
    with psycopg.connect(conninfo(servers("postgres").port)) as connection:
        with pytest.raises(psycopg.IntegrityError) as caught:
            with client.lock("orders/42") as lock, lock.fenced(connection):
                connection.execute("create temp table twice (n int unique initially deferred)")
                connection.execute("insert into twice values (1), (1)")
    assert not isinstance(caught.value, lockd.Error)


def test_a_failed_acquisition_after_a_commit_is_not_rolled_back(lockd_cell: Any) -> None:
    client, engine = lockd_cell.client(), sqlalchemy.create_engine("sqlite://")
    with lockd_cell.client().lock("busy"), pytest.raises(lockd.NotAvailable) as caught:
        with client.lock("job") as lock:
            with lock.fenced(engine):
                pass
            with client.lock("busy", wait=0):
                pass
    assert caught.value.outcome is Outcome.COMMITTED


def test_an_outcome_covers_the_blocks_that_the_error_has_left(lockd_cell: Any) -> None:
    client, engine, seen = lockd_cell.client(), sqlalchemy.create_engine("sqlite://"), []
    with pytest.raises(lockd.LockLost, match="stays committed") as caught:
        with client.lock("job") as lock:
            with lock.fenced(engine):
                pass
            try:
                with lock.fenced(engine):
                    lockd_cell.lose("job")
                    lock.check()
            except lockd.LockLost as lost:
                seen.append(lost.outcome)
                raise
    assert [*seen, caught.value.outcome] == [Outcome.ROLLED_BACK, Outcome.COMMITTED]
    engine.dispose()


def test_work_outside_of_fenced_is_unknown(lockd_cell: Any) -> None:
    with pytest.raises(lockd.LockLost) as caught, lockd_cell.client().lock("job") as lock:
        assert lock.ticket
        lockd_cell.lose("job")
    assert str(caught.value).startswith("lock job: ")
    assert caught.value.outcome is Outcome.UNKNOWN


@pytest.mark.parametrize("kind", [PyMySql, SqlAlchemyMariaDb, DjangoMariaDb])
@pytest.mark.parametrize(
    ("statement", "rows", "outcome"),
    [
        ("/* migration */ drop table if exists scratch.none", [1], Outcome.COMMITTED),
        ("commit", [1], Outcome.COMMITTED),
        ("call scratch.finish()", [1], Outcome.UNKNOWN),
        ("rollback", [], Outcome.ROLLED_BACK),
        ("create temporary table if not exists scratch.t (n int)", [], Outcome.ROLLED_BACK),
        ("create nonsense", [], Outcome.ROLLED_BACK),
    ],
)
def test_a_block_continues_after_a_statement_that_ends_its_transaction(  # noqa: PLR0913, PLR0917
    cell: Cell,
    client: lockd.Client,
    servers: Servers,
    kind: Any,
    statement: str,
    rows: list[int],
    outcome: Outcome,
) -> None:
    server, kept, lost = servers("mariadb"), next(ORDERS), next(ORDERS)
    library = kind(server.port)

    async def write(handle: Any, order: int) -> None:
        await library.execute(handle, insert(order, 1))
        with suppress(
            pymysql.ProgrammingError, sqlalchemy.exc.ProgrammingError, django.db.ProgrammingError
        ):
            await library.execute(handle, statement)
        await library.execute(handle, insert(order, 2))

    async def scenario() -> None:
        async with library.lock(client, kept) as lock, library.fenced(lock) as handle:
            await write(handle, kept)
        with pytest.raises(lockd.LockLost) as caught:
            async with library.lock(client, lost) as lock, library.fenced(lock) as handle:
                await write(handle, lost)
                breaking(cell, lock)()
        assert caught.value.outcome is outcome

    library.run(scenario())
    assert written(server, kept) == ([2] if statement == "rollback" else [1, 2])
    assert written(server, lost) == rows


def test_pymysql_begin_commits_nothing_in_a_new_block(
    cell: Cell, client: lockd.Client, servers: Servers, order: int
) -> None:
    server = servers("mariadb")
    with connect_mariadb(server.port) as connection, pytest.raises(lockd.LockLost) as caught:
        with client.lock(f"orders/{order}") as lock, lock.fenced(connection):
            connection.begin()
            connection.cursor().execute(insert(order))
            breaking(cell, lock)()
    assert (caught.value.outcome, written(server, order)) == (Outcome.ROLLED_BACK, [])


def test_a_reconnect_in_the_block_commits_nothing(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    server = servers("mariadb")
    with connect_mariadb(server.port, autocommit=True) as connection:
        with pytest.raises(lockd.DefiniteError, match="rolled back"):
            with client.lock(f"orders/{order}") as lock, lock.fenced(connection):
                connection.cursor().execute(insert(order))
                connection.close()
                connection.connect()
                connection.cursor().execute(f"insert into unguarded_entries values (-{order})")
        assert connection.get_autocommit()
        assert not connection.cursor().execute(f"select 1 from unguarded_entries where id=-{order}")
    assert written(server, order) == []


def test_an_unexplained_end_of_the_transaction_is_unknown(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    with connect_mariadb(servers("mariadb").port) as connection:
        with pytest.raises(lockd.UnknownError, match="ended before its block"):
            with client.lock(f"orders/{order}") as lock, lock.fenced(connection):
                connection.cursor().execute(insert(order))
                connection.autocommit(True)


def test_a_psycopg_connection_may_end_inside_the_block(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    server = servers("postgres")
    connection = psycopg.connect(conninfo(server.port))
    with client.lock(f"orders/{order}") as lock, lock.fenced(connection), connection:
        connection.execute(insert(order))
    assert written(server, order) == [1]


def test_a_block_works_in_a_psycopg_pipeline(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    server = servers("postgres")
    with psycopg.connect(conninfo(server.port)) as connection, connection.pipeline():
        with client.lock(f"orders/{order}") as lock:
            with lock.fenced(connection), lock.fenced(connection):
                connection.execute(insert(order, 1))
            with pytest.raises(psycopg.DataError), lock.fenced(connection):
                connection.execute(insert(order, 2))
                connection.execute("select 1 / 0")
    assert written(server, order) == [1]


def test_an_open_stream_does_not_block_the_rollback(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    server = servers("postgres")
    with closing(psycopg.connect(conninfo(server.port))) as connection:
        with pytest.raises(KeyError), client.lock(f"orders/{order}") as lock:
            with lock.fenced(connection):
                connection.execute(insert(order))
                rows = connection.cursor().stream("select generate_series(1, 9)")
                raise KeyError(next(rows))
        rows.close()
    assert (client.who(lock.name), written(server, order)) == (None, [])


def test_a_hook_of_django_can_fence_after_the_commit(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    server = servers("postgres")
    alias = libraries.django_alias(server.port)

    def write(token: int) -> None:
        with lock.fenced(connection):
            connection.cursor().execute(insert(order, token))
            if token == 1:
                django.db.transaction.on_commit(lambda: write(2), alias)

    with closing(django.db.connections[alias]) as connection:
        with client.lock(f"orders/{order}") as lock:
            write(1)
    assert written(server, order) == [1, 2]


@pytest.mark.parametrize(
    ("commands", "outcome"),
    [(0, Outcome.ROLLED_BACK), (1, Outcome.COMMITTED), (2, Outcome.UNKNOWN)],
)
def test_redis_commands_are_never_reported_as_rolled_back(
    cell: Cell, client: lockd.Client, servers: Servers, commands: int, outcome: Outcome
) -> None:
    order = next(ORDERS)
    with redis.Redis(port=servers("redis").port) as shared, pytest.raises(lockd.LockLost) as caught:
        with client.lock(f"orders/{order}") as lock, lock.fenced(shared) as bound:
            if commands:
                bound.rpush(f"order:{order}", 1)
            breaking(cell, lock)()
            if commands > 1:
                lock.check()
    assert caught.value.outcome is outcome


def test_a_redis_pipeline_that_outlives_its_block_has_no_ticket(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    server, key = servers("redis"), f"order:{order}"
    with redis.Redis(port=server.port) as shared, client.lock(f"orders/{order}") as lock:
        with lock.fenced(shared) as bound:
            late = bound.pipeline()
            late.watch(key)
        with lock.fenced(shared), late, pytest.raises(redis.RedisError):
            late.rpush(key, 1)
    assert written(server, order) == []


def test_a_redis_subscription_leaves_the_block_its_connection(
    client: lockd.Client, servers: Servers, order: int
) -> None:
    with redis.Redis(port=servers("redis").port) as shared, client.lock(f"orders/{order}") as lock:
        with lock.fenced(shared) as bound, bound.pubsub() as news:
            news.subscribe("news")
            assert bound.rpush(f"order:{order}", 1) == 1
            assert news.get_message(timeout=PATIENCE)["type"] == "subscribe"


@pytest.mark.parametrize("kind", ALL)
def test_debug_logs_contain_no_ticket(
    client: lockd.Client, servers: Servers, caplog: pytest.LogCaptureFixture, kind: Any
) -> None:
    library, order = kind(servers(kind.kind).port), next(ORDERS)
    for logger in (None, "sqlalchemy.engine", "django.db.backends"):
        caplog.set_level(logging.DEBUG, logger)

    async def scenario() -> None:
        if not kind.can_commit:
            django.db.connections[library.alias].force_debug_cursor = True
        async with library.lock(client, order) as lock, library.fenced(lock) as handle:
            async with library.fenced(lock, handle):
                await library.execute(handle, insert(order))
            logging.getLogger().info("%r %s %r", lock, lock.fenced(handle), vars(lock))

    library.run(scenario())
    assert "lockd.Lock" in caplog.text
    assert "lk1." not in caplog.text
