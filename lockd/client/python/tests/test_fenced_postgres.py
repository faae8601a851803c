"""`lock.fenced` on sessions and connections that the caller owns, and inside its transactions."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING, Any

import asyncpg
import django.db
import django.db.transaction
import django.test
import psycopg
import psycopg.rows
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy
from libraries import ORDERS, SqlAlchemyAsync, conninfo, django_alias, written
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from databases import Server


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = orm.mapped_column(sqlalchemy.BigInteger, primary_key=True)
    shipped = orm.mapped_column(sqlalchemy.Boolean)


@pytest.fixture
def server(servers: Callable[[str], Server]) -> Server:
    return servers("postgres")


@pytest.fixture
def engine(server: Server) -> Iterator[sqlalchemy.Engine]:
    engine = sqlalchemy.create_engine(f"postgresql+psycopg://app@127.0.0.1:{server.port}/postgres")
    yield engine
    engine.dispose()


@pytest.fixture
def order() -> int:
    return next(ORDERS)


def insert(order: int, token: int = 1) -> str:
    return f"insert into writes (id, token) values ({order}, {token})"


def test_a_session_forgets_reads_from_before_the_lock(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    with orm.Session(engine) as session:
        cached = session.get_one(Order, 42)
        before = cached.shipped
        with client.lock("orders/42") as lock, lock.fenced(engine) as theirs:
            changed = theirs.get_one(Order, 42)
            changed.shipped = not before
        assert changed.shipped is not before
        with client.lock("orders/42") as lock, lock.fenced(session):
            assert session.get_one(Order, 42).shipped is not before


@pytest.mark.parametrize(
    "factory", [orm.sessionmaker, lambda it: orm.scoped_session(orm.sessionmaker(it))]
)
def test_a_block_continues_after_session_commit(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int, factory: Any
) -> None:
    with client.lock(f"orders/{order}") as lock, lock.fenced(factory(engine)) as session:
        session.execute(text(insert(order, 1)))
        session.commit()
        session.execute(text(insert(order, 2)))
    with session, pytest.raises(sqlalchemy.exc.DBAPIError, match="needs a ticket"):
        session.execute(text(insert(order, 3)))
    assert written(server, order) == [1, 2]


def test_nested_blocks_on_a_pool_share_a_transaction(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    with client.lock("orders/1") as one, one.fenced(engine) as outer:
        with client.lock("orders/2") as two, two.fenced(engine) as inner:
            assert inner is outer


def test_the_lock_waits_for_a_session_begin_block(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int
) -> None:
    with orm.sessionmaker(engine).begin() as session:
        with client.lock(f"orders/{order}") as lock, lock.fenced(session):
            session.execute(text(insert(order)))
        assert client.who(lock.name) is not None
    assert (client.who(lock.name), written(server, order)) == (None, [1])


def test_the_lock_waits_for_an_async_begin_block(
    client: lockd.Client, server: Server, order: int
) -> None:
    async def main() -> None:
        engine = create_async_engine(f"postgresql+psycopg://app@127.0.0.1:{server.port}/postgres")
        async with async_sessionmaker(engine).begin() as session:
            async with client.lock(f"orders/{order}") as lock, lock.fenced(session):
                await session.execute(text(insert(order, 1)))
            assert await client.awho(lock.name) is not None
        assert await client.awho(lock.name) is None
        async with engine.connect() as connection:
            async with client.lock(f"orders/{order}") as lock, lock.fenced(connection):
                await connection.execute(text(insert(order, 2)))
        await engine.dispose()

    asyncio.run(main())
    assert written(server, order) == [1, 2]


@pytest.mark.parametrize("fails", [False, True])
def test_the_lock_waits_for_an_atomic_block(
    client: lockd.Client, server: Server, order: int, fails: bool
) -> None:
    alias = django_alias(server.port)
    with closing(django.db.connections[alias]) as connection:
        with (
            pytest.raises(KeyError) if fails else nullcontext(),
            django.db.transaction.atomic(alias),
        ):
            connection.cursor().execute("select count(*) from orders")
            for number in (order, next(ORDERS)):
                with client.lock(f"orders/{number}") as lock, lock.fenced(connection):
                    connection.cursor().execute(insert(order))
            assert client.who(f"orders/{order}") is not None
            if fails:
                raise KeyError
        assert client.who(f"orders/{order}") is client.who(lock.name) is None
        with pytest.raises(django.db.Error, match="needs a ticket"):
            connection.cursor().execute(insert(order))
    assert written(server, order) == ([] if fails else [1, 1])


def test_a_django_test_case_does_not_keep_the_lock(client: lockd.Client, server: Server) -> None:
    alias = django_alias(server.port)
    case: Any = type("Case", (django.test.TestCase,), {"databases": {alias}})
    with closing(django.db.connections[alias]) as connection:
        atomics = case._enter_atomics()  # noqa: SLF001
        for _ in range(2):
            with client.lock("orders/42", wait=0) as lock, lock.fenced(connection):
                pass
        case._rollback_atomics(atomics)  # noqa: SLF001


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize(
    "connect",
    [
        lambda it: psycopg.connect(it, row_factory=psycopg.rows.dict_row),
        lambda it: psycopg2.connect(it, cursor_factory=psycopg2.extras.RealDictCursor),
    ],
    ids=["psycopg", "psycopg2"],
)
def test_a_connection_works_after_a_read(
    client: lockd.Client, server: Server, order: int, connect: Any, autocommit: bool
) -> None:
    with closing(connect(conninfo(server.port))) as connection:
        connection.autocommit = autocommit
        with connection:
            connection.cursor().execute("select count(*) from orders")
            with client.lock(f"orders/{order}") as lock:
                with lock.fenced(connection):
                    connection.cursor().execute(insert(order, 1))
                assert written(server, order) == [1]
                with (
                    pytest.raises(lockd.DefiniteError, match="rolled back"),
                    lock.fenced(connection),
                ):
                    connection.cursor().execute(insert(order, 2))
                    with pytest.raises(Exception, match="division by zero"):
                        connection.cursor().execute("select 1 / 0")
    assert written(server, order) == [1]


def test_a_foreign_transaction_block_is_refused(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine
) -> None:
    refused = pytest.raises(lockd.InvalidArgument, match="in place of that block")

    async def with_asyncpg(lock: lockd.Lock) -> None:
        connection = await asyncpg.connect(conninfo(server.port))
        async with connection.transaction():
            with refused:
                await lock.fenced(connection).__aenter__()
        await connection.close()

    with client.lock("orders/42") as lock:
        with (
            psycopg.connect(conninfo(server.port)) as connection,
            connection.transaction(),
            refused,
        ):
            lock.fenced(connection).__enter__()
        with engine.begin() as begun, refused:
            lock.fenced(begun).__enter__()
        asyncio.run(with_asyncpg(lock))
        with pytest.raises(lockd.InvalidArgument, match="AUTOCOMMIT"):
            lock.fenced(engine.execution_options(isolation_level="AUTOCOMMIT")).__enter__()


def test_two_threads_cannot_share_a_connection(client: lockd.Client, server: Server) -> None:
    with psycopg.connect(conninfo(server.port)) as connection, ThreadPoolExecutor() as threads:
        with client.lock("orders/1") as one, client.lock("orders/2") as two, one.fenced(connection):
            with pytest.raises(RuntimeError, match="another thread or task"):
                threads.submit(two.fenced(connection).__enter__).result()


def test_a_broken_connection_is_not_a_lost_lock(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    with client.lock("orders/42") as lock:
        with pytest.raises(sqlalchemy.exc.OperationalError), lock.fenced(engine) as session:
            session.execute(text("select pg_terminate_backend(pg_backend_pid())"))
        with lock.fenced(engine) as session:
            session.execute(text("update orders set shipped = true"))


def test_serializable_transactions_are_fenced(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int
) -> None:
    strict = engine.execution_options(isolation_level="SERIALIZABLE")
    with client.lock(f"orders/{order}") as lock, lock.fenced(strict) as session:
        session.execute(text(insert(order)))
    assert written(server, order) == [1]


@pytest.mark.parametrize("autocommit", [False, True])
def test_psycopg_keeps_the_level_of_its_connection(
    client: lockd.Client, server: Server, autocommit: bool
) -> None:
    with psycopg.connect(conninfo(server.port), autocommit=autocommit) as connection:
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        with client.lock("orders/42") as lock, lock.fenced(connection):
            level = connection.execute("show transaction_isolation").fetchone()
            connection.execute("update orders set shipped = true")
        assert connection.autocommit is autocommit
    assert level == ("serializable",)


def test_a_block_sets_its_level_or_is_refused(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int
) -> None:
    options = {"isolation_level": "SERIALIZABLE"}
    factory, commits = orm.sessionmaker(engine), []
    sqlalchemy.event.listen(factory, "after_commit", commits.append)
    with client.lock(f"orders/{order}") as lock:
        for source in (engine, factory):
            with lock.fenced(source) as session:
                session.connection(execution_options=options)
                assert session.scalar(text("show transaction_isolation")) == "serializable"
                session.execute(text(insert(order)))
        assert commits == [session]
        with pytest.raises(lockd.InvalidArgument, match="already begun"):
            with lock.fenced(factory) as session, session.begin_nested():
                session.connection(execution_options=options)
        with factory() as session:
            session.connection(execution_options=options)
            with lock.fenced(session):
                assert "connection" not in vars(session)
                assert session.scalar(text("show transaction_isolation")) == "serializable"
                session.execute(text(insert(order)))
    assert written(server, order) == [1, 1, 1]


def test_an_async_block_sets_its_level(client: lockd.Client, server: Server, order: int) -> None:
    library = SqlAlchemyAsync(server.port)

    async def scenario() -> None:
        async with library.lock(client, order) as lock, library.fenced(lock) as session:
            await session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
            assert await session.scalar(text("show transaction_isolation")) == "serializable"
            await session.execute(text(insert(order)))

    library.run(scenario())
    assert written(server, order) == [1]


def test_an_error_of_a_callback_after_the_commit_says_committed(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int
) -> None:
    alias = django_alias(server.port)
    with closing(django.db.connections[alias]) as connection, client.lock("orders/42") as lock:
        with pytest.raises(django.db.Error) as first, lock.fenced(connection):
            connection.cursor().execute(insert(order, 1))
            connection.on_commit(lambda: connection.cursor().execute("select 1 / 0"))
        with pytest.raises(ZeroDivisionError) as second, lock.fenced(engine) as session:
            session.execute(text(insert(order, 2)))
            sqlalchemy.event.listen(session, "after_commit", lambda _: 1 / 0)
    assert first.value.outcome is second.value.outcome is lockd.Outcome.COMMITTED
    assert written(server, order) == [1, 2]


@pytest.mark.parametrize("batches", [1, 2])
def test_a_django_block_that_closes_its_connection_is_told_so(
    client: lockd.Client, server: Server, order: int, batches: int
) -> None:
    connection = django.db.connections[django_alias(server.port)]
    with pytest.raises(lockd.DefiniteError, match="has closed its connection"):
        with client.lock(f"orders/{order}") as lock, lock.fenced(connection):
            for _ in range(batches):
                connection.cursor().execute(insert(order))
                connection.close()
    assert written(server, order) == []
