"""Each way to send SQL below a wrapped pool is fenced or refused."""

import asyncio
import gc
import io
import unittest
import weakref
from contextlib import closing
from typing import TYPE_CHECKING, Any

import django.db
import django.test
import psycopg
import psycopg2.extras
import psycopg2.sql
import pymysql
import pytest
import sqlalchemy
import wrapped_libraries as wrapped
from libraries import ORDERS, PATIENCE, conninfo, django_alias, written
from orders import Order, insert, order, server  # noqa: F401

import lockd
import lockd.psycopg
from lockd._wrapper.statements import MYSQL, POSTGRES, Kind, combined
from lockd._wrapper.wire import Wire

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

COPY = "copy writes (id, token) from stdin"


def test_django_fences_raw_calls_callbacks_and_reconnects(
    client: lockd.Client, server: Server, order: int
) -> None:
    pool = {"pool": {"min_size": 1}}
    engine = {"ENGINE": "lockd.django.postgresql", "CONN_HEALTH_CHECKS": True}
    connection = django.db.connections[django_alias(server.port, OPTIONS=pool, **engine)]
    with client.lock(f"orders/{order}"):
        with connection.cursor() as cursor:
            with cursor.copy(COPY) as copy:
                copy.write_row([order, 1])
            with django.db.transaction.atomic(connection.alias):
                assert list(cursor.stream(f"{insert(order, 2)} returning token")) == [(2,)]
            cursor.callproc("current_setting", ["fence.ticket"])
            assert cursor.fetchone()[0].startswith("{")
        connection.close()
        with connection.chunked_cursor() as cursor:
            cursor.execute("select current_setting('fence.ticket')")
            assert cursor.fetchone()[0].startswith("{")
        with django.db.transaction.atomic(connection.alias):
            connection.on_commit(lambda: connection.connection.execute(insert(order, 3)))
    connection.close()
    with pytest.raises(django.db.Error, match="needs a ticket"), closing(connection):
        connection.cursor().execute(insert(order, 0))
    connection.close_pool()
    assert written(server, order) == [1, 2, 3]


@pytest.mark.lowest_versions
def test_a_django_test_case_runs_a_job_twice_through_a_gateway(
    cell: Cell, client: lockd.Client, server: Server, order: int
) -> None:
    alias = django_alias(server.port, ENGINE="lockd.django.postgresql")
    connection, tokens = django.db.connections[alias], []

    def job(name: str = f"orders/{order}") -> None:
        with client.lock(name, wait=0) as lock:
            connection.cursor().execute(insert(order))
        tokens.append(lock.token)

    class Case(django.test.TestCase):
        databases = frozenset([alias])

        @classmethod
        def setUpTestData(cls) -> None:
            job("orders/set-up")

        def test_1_the_job_runs_twice(self) -> None:
            job("orders/set-up")
            job()
            job()

        def test_2_the_next_test_has_its_own_grant(self) -> None:
            job()
            assert tokens[-1] > tokens[-2]
            assert client.who(f"orders/{order}") is None

        def test_3_another_client_gets_the_lock(self) -> None:
            job()
            with lockd.connect(cell.config) as other, other.lock(f"orders/{order}", wait=0):
                pass

    with closing(connection):
        result = unittest.defaultTestLoader.loadTestsFromTestCase(Case).run(unittest.TestResult())
        assert result.wasSuccessful(), "".join(it for _, it in result.errors + result.failures)
        assert result.testsRun == 3
        with client.lock("orders/set-up", wait=0) as lock:
            assert lock.token > max(tokens)


def test_psycopg_pipelines_need_a_transaction(
    client: lockd.Client, server: Server, order: int
) -> None:
    pool = lockd.psycopg.ConnectionPool(conninfo(server.port), min_size=1, open=False)
    with pool, client.lock(f"orders/{order}"), pool.connection() as connection:
        with connection.pipeline():
            for token in (1, 2):
                connection.execute(insert(order, token)).execute(insert(order, token))
                connection.commit()
        connection.autocommit = True
        with connection.pipeline():
            with connection.transaction():
                connection.execute(insert(order, 3))
            with pytest.raises(lockd.InvalidArgument, match="pipeline"):
                connection.execute(insert(order, 0))
        with pytest.raises(lockd.InvalidArgument, match=r"connection\.cursor"):
            psycopg.ClientCursor(connection).execute(insert(order, 0))
    assert written(server, order) == [1, 1, 2, 2, 3]


@pytest.mark.lowest_versions
@lockd.without_locks
def test_a_psycopg_connection_class_is_fenced_or_refused(
    client: lockd.Client, server: Server, order: int
) -> None:
    class Own(psycopg.Connection):
        def execute(self, query: str) -> Any:
            return super().execute(query)

        def helper(self) -> None:
            psycopg.Connection.cursor(self).execute("select 1")

    options = {"connection_class": Own, "min_size": 1, "open": False}
    pool = lockd.psycopg.ConnectionPool(conninfo(server.port), **options)
    with pool, pool.connection() as connection:
        connection.helper()
        early = psycopg.Cursor(connection)
        with client.lock(f"orders/{order}"):
            for call in (connection.helper, lambda: early.execute(insert(order, 0))):
                with pytest.raises(lockd.InvalidArgument, match="without_locks"):
                    call()
            with connection.transaction() as outer:
                outer.connection.execute(insert(order, 0))
                with connection.transaction():
                    raise psycopg.Rollback(outer)
            connection.execute(insert(order))
    assert written(server, order) == [1]


@lockd.without_locks
def test_psycopg_results_are_fenced_cursors(
    client: lockd.Client, server: Server, order: int
) -> None:
    pool = lockd.psycopg.ConnectionPool(conninfo(server.port), min_size=1, open=False)
    with pool, pool.connection() as connection:
        (cursor,) = connection.execute("select 1").set_result(0).results()
        with client.lock(f"orders/{order}"):
            cursor.execute(insert(order))
    assert written(server, order) == [1]


def test_a_wrapped_connection_is_collected_after_its_transaction(
    client: lockd.Client, server: Server, order: int
) -> None:
    made: weakref.WeakSet[Any] = weakref.WeakSet()
    options = {"configure": made.add, "min_size": 1, "open": False}
    with lockd.psycopg.ConnectionPool(conninfo(server.port), **options) as pool:
        with client.lock(f"orders/{order}") as lock, pool.connection() as connection:
            connection.execute(insert(order))
            assert (len(made), lock.fenced_transactions) == (1, 1)
    del connection
    gc.collect()
    assert not made


@pytest.mark.lowest_versions
def test_a_mysql_cursor_class_is_fenced_from_its_construction(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    class Own(pymysql.cursors.DictCursor):
        def __init__(self, connection: Any) -> None:
            super().__init__(connection)
            self.second = pymysql.cursors.Cursor(connection)

    server, order = servers("mariadb"), next(ORDERS)
    url = wrapped.SqlAlchemyMariaDb.url.format(server.port)
    engine = lockd.fence(sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT"))
    with client.lock(f"orders/{order}"), closing(engine.raw_connection()) as pooled:
        cursor = pooled.cursor(Own)
        cursor.executemany(insert(order, "%s"), [[1], [2]])
        cursor.second.execute(insert(order, 3))
        pooled.dbapi_connection.cursor = lambda _: Own(None)
        with pytest.raises(lockd.InvalidArgument, match="cursor class"):
            pooled.cursor()
    engine.dispose()
    assert written(server, order) == [1, 2, 3]


@pytest.mark.lowest_versions
@lockd.without_locks
def test_asyncpg_transactions_work_after_a_refused_commit(
    cell: Cell, client: lockd.Client, server: Server, order: int
) -> None:
    library = wrapped.SqlAlchemyAsyncpg(server.port)

    async def scenario() -> None:
        async with library.statement() as connection:
            raw = (await connection.get_raw_connection()).driver_connection
            with pytest.raises(lockd.LockLost):
                async with library.lock(client, order) as lock, raw.transaction():
                    await raw.execute(insert(order, 0))
                    cell.break_lock(lock.name, "--now")
                    assert lock.lost.wait(PATIENCE)
            async with raw.transaction():
                await (savepoint := raw.transaction()).start()
                async with library.lock(client, order):
                    await raw.execute(insert(order, 0))
                    await savepoint.rollback()
                    await raw.execute(insert(order))
            assert client.who(lock.name) is None

    library.run(scenario())
    assert written(server, order) == [1]


def test_an_async_mysql_batch_that_may_commit_is_refused(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    server, order = servers("mariadb"), next(ORDERS)
    library = wrapped.SqlAlchemyAsyncMariaDb(server.port)
    program = f"begin not atomic {insert(order, '%s')}; commit; end"

    async def scenario() -> None:
        async with library.lock(client, order), library.statement() as connection:
            with pytest.raises(lockd.InvalidArgument, match="executemany"):
                await connection.exec_driver_sql(program, [(0,), (0,)])
            await connection.exec_driver_sql(insert(order, "%s"), [(1,), (2,)])
            await connection.exec_driver_sql(program, (3,))

    library.run(scenario())
    assert written(server, order) == [1, 2, 3]


@pytest.mark.lowest_versions
@pytest.mark.parametrize("end", ["commit", "rollback"])
@lockd.without_locks
def test_an_async_session_releases_the_lock_of_its_unflushed_changes(
    client: lockd.Client, server: Server, end: str
) -> None:
    library = wrapped.SqlAlchemyAsyncpg(server.port)

    async def scenario() -> None:
        async with sqlalchemy.ext.asyncio.AsyncSession(library.pool) as session:
            async with client.lock("orders/42") as lock:
                row = await session.get(Order, 42)
                session.sync_session.expire_on_commit = False
                await session.commit()
                sqlalchemy.orm.attributes.flag_modified(row, "shipped")
            assert client.who(lock.name) is not None
            await getattr(session, end)()
            async with client.lock(lock.name, wait=PATIENCE) as again:
                assert again.token > lock.token

    library.run(scenario())


def test_psycopg2_keeps_its_types_and_commits_each_row(
    client: lockd.Client, server: Server, order: int
) -> None:
    url = wrapped.SqlAlchemyPsycopg2.url.format(server.port)
    engine = lockd.fence(sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT"))
    with client.lock(f"orders/{order}"), closing(engine.raw_connection()) as pooled:
        cursor = pooled.cursor(cursor_factory=psycopg2.extras.DictCursor)
        for context in (cursor, pooled.driver_connection):
            assert psycopg2.sql.Identifier("a").as_string(context) == '"a"'
        cursor.copy_expert(COPY, io.StringIO(f"{order}\t1\n"))
        with pytest.raises(psycopg2.DataError):
            cursor.executemany(insert(order, "2 / %s"), [[1], [0], [1]])
        with pytest.raises(KeyError), pooled.driver_connection:
            cursor.execute(insert(order, 0))
            raise KeyError
    engine.dispose()
    assert written(server, order) == [1, 2]


@pytest.mark.parametrize("kind", [wrapped.SqlAlchemyAsyncpg, wrapped.SqlAlchemyAsyncPsycopg])
def test_the_driver_of_an_async_engine_is_fenced(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, order), library.statement() as connection:
            raw = (await connection.get_raw_connection()).driver_connection
            async with raw.transaction():
                await raw.execute(insert(order, 1))
            if kind is wrapped.SqlAlchemyAsyncpg:
                await raw.copy_records_to_table(
                    "writes", records=[(order, 2)], columns=["id", "token"]
                )
            else:
                async with raw.cursor() as cursor, cursor.copy(COPY) as copy:
                    await copy.write_row([order, 2])

    library.run(scenario())
    assert written(server, order) == [1, 2]


def test_tasks_on_one_connection_keep_their_statements_apart(
    client: lockd.Client, server: Server, order: int
) -> None:
    library = wrapped.PsycopgAsync(server.port)

    async def scenario() -> None:
        async with library.lock(client, order), library.statement() as connection:
            statements = [
                "select pg_sleep(600)",
                insert(order, 1),
                "select 1 / 0",
                insert(order, 2),
            ]
            tasks = [asyncio.ensure_future(connection.execute(it)) for it in statements]
            await asyncio.sleep(0)
            tasks[0].cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    library.run(scenario())
    assert written(server, order) == [1, 2]


@pytest.mark.parametrize("kind", [wrapped.Django, wrapped.DjangoMariaDb])
def test_a_gateway_that_fences_only_guarded_tables_is_refused(
    client: lockd.Client, servers: Callable[[str], Server], monkeypatch: Any, kind: Any
) -> None:
    server, order, text = servers(kind.kind), next(ORDERS), Wire.text
    library = kind(server.port)
    # An older gateway leaves the scope unset.
    monkeypatch.setattr(Wire, "text", lambda wire, it: text(wire, it).replace("transaction", ""))

    async def scenario() -> None:
        async with library.lock(client, order), library.ordinary() as handle:
            for _ in range(2):
                with pytest.raises(lockd.NoGateway, match="upgrade the gateway"):
                    await library.execute(handle, insert(order))

    library.run(scenario())
    assert written(server, order) == []


@pytest.mark.parametrize(
    ("outer", "ending", "error"),
    [
        ("contextlib.nullcontext", "pass", "NoLock"),
        ("lockd.without_locks", "pass", "needs a ticket"),
        ("lockd.without_locks", "raise KeyError", "its block failed"),
        ("lockd.without_locks", "print(flush=True); input()", "its block failed"),
    ],
    ids=["outermost", "normal", "failed", "lost"],
)
def test_a_forked_process_learns_how_the_block_has_ended(  # noqa: PLR0913, PLR0917
    cell: Cell, server: Server, order: int, outer: str, ending: str, error: str
) -> None:
    source = f"""
import contextlib, multiprocessing, sqlalchemy, warnings
from contextlib import suppress
warnings.simplefilter("ignore", DeprecationWarning)
engine = lockd.fence(sqlalchemy.create_engine("{wrapped.SqlAlchemy.url.format(server.port)}"))
def write():
    with engine.begin() as connection:
        connection.exec_driver_sql("{insert(order)}")
with {outer}(), suppress(KeyError, lockd.LockLost), client.lock("orders/{order}") as lock:
    workers = multiprocessing.get_context("fork").Pool(1)
    workers.apply(write)
    lock.check()
    {ending}
with workers:
    workers.apply(write)
"""
    with cell.python(source) as process:
        if "input" in ending:
            process.stdout.readline()
            cell.break_lock(f"orders/{order}", "--now")
        assert error in process.communicate("\n")[0]
    assert written(server, order) == [1]


@pytest.mark.parametrize(
    ("dialect", "text", "kind"),
    [
        (POSTGRES, "/* a /* commit */ b */ -- end\n SET x = 1;", Kind.SETTING),
        (POSTGRES, "set x = 1; delete from t", Kind.WRITE),
        (POSTGRES, "select ';commit', \";end\", $a$ $$;commit $a$, E'\\';commit'", Kind.QUERY),
        (POSTGRES, "select '\\';commit", Kind.SCRIPT),
        (POSTGRES, "select a$b$; commit; select $b$", Kind.SCRIPT),
        (POSTGRES, "create function f() begin atomic select 1; end", Kind.WRITE),
        (POSTGRES, "create function f() begin atomic select 1; end; end", Kind.SCRIPT),
        (POSTGRES, "ROLLBACK WORK TO s", Kind.MAY_DROP_TICKETS),
        (MYSQL, "# x\nset session transaction isolation level serializable", Kind.SETTING),
        (MYSQL, "set @a = writes()", Kind.WRITE),
        (MYSQL, "set statement a = 1 for delete from t", Kind.MAY_COMMIT),
        (MYSQL, "/*!50000 drop table t */", Kind.DDL),
        (MYSQL, "create temporary table t (n int)", Kind.WRITE),
        (MYSQL, "create procedure p() begin commit; end", Kind.DDL),
        (MYSQL, "create table event (n int); delete from t", Kind.SCRIPT),
        (MYSQL, "insert into t values ('\\';commit')", Kind.WRITE),
    ],
)
def test_keywords_are_read_outside_quotes_and_comments(dialect: Any, text: str, kind: Kind) -> None:
    assert combined(dialect.kinds(text)) is kind
