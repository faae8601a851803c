"""The errors of `lock.fenced` around commits, and the absence of tickets from errors."""

from __future__ import annotations

import asyncio
import traceback
from contextlib import asynccontextmanager, closing, suppress
from typing import TYPE_CHECKING, Any

import contract_libraries
import django.db
import django.db.transaction
import libraries
import pytest
import redis
import sqlalchemy
from libraries import ORDERS, PATIENCE, django_alias, unaware, written
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import AsyncSession
from test_fenced_postgres import Order

import lockd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from conftest import Cell
    from databases import Server


def take_over(cell: Cell, client: lockd.Client, server: Server, order: int) -> None:
    """Break the lock of an order, and write the token 2 as its next holder."""
    kinds = {"postgres": libraries.Psycopg2, "mariadb": libraries.PyMySql, "redis": libraries.Redis}
    successor = kinds[server.kind](server.port)

    async def write() -> None:
        async with successor.lock(client, order) as lock, successor.fenced(lock) as handle:
            await successor.execute(handle, successor.insert(order, 2))

    cell.break_lock(f"orders/{order}", "--now")
    successor.run(write())


@asynccontextmanager
async def enclosing_transaction(library: Any) -> AsyncIterator[Any]:
    if isinstance(library, libraries.SqlAlchemyAsync):
        async with AsyncSession(library.pool) as session, session.begin():
            yield session
    elif isinstance(library, libraries.SqlAlchemy):
        with orm.Session(library.pool) as session, session.begin():
            yield session
    else:
        with library.request():
            yield django.db.connections[library.alias]


@pytest.mark.parametrize("loss", ["broken", "taken over", "not noticed"])
@pytest.mark.parametrize(
    "kind",
    [
        libraries.SqlAlchemy,
        libraries.SqlAlchemySession,
        libraries.SqlAlchemyMariaDb,
        libraries.SqlAlchemyAsync,
        libraries.DjangoAtomicRequests,
        libraries.DjangoMariaDb,
    ],
)
def test_a_loss_stops_the_enclosing_commit(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], kind: Any, loss: str
) -> None:
    server, order = servers(kind.kind), next(ORDERS)
    library = kind(server.port)

    async def scenario() -> None:
        with pytest.MonkeyPatch.context() as patch, pytest.raises(lockd.LockLost):
            async with enclosing_transaction(library) as outer:
                async with library.lock(client, order) as lock, library.fenced(lock, outer):
                    await library.execute(outer, library.insert(order, 1))
                if loss == "broken":
                    cell.break_lock(lock.name, "--now")
                else:
                    await library.call(take_over, cell, client, server, order)
                assert lock.lost.wait(PATIENCE)
                if loss == "not noticed":
                    # Skip the lock check, as if the fence had ended the database session just after
                    # that check.
                    patch.setattr("lockd._block.Transaction.check", lambda _: None)
        async with library.lock(client, order) as lock, library.fenced(lock) as handle:
            await library.execute(handle, library.insert(order, 3))

    library.run(scenario())
    assert written(server, order) == ([3] if loss == "broken" else [2, 3])


def test_lock_lost_mentions_an_earlier_commit(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    server, order = servers("postgres"), next(ORDERS)
    library = libraries.SqlAlchemy(server.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="stays committed"):
            async with library.lock(client, order) as lock, library.fenced(lock) as session:
                await library.execute(session, library.insert(order, 1))
                session.commit()
                take_over(cell, client, server, order)
                await library.execute(session, library.insert(order, 3))

    library.run(scenario())
    assert written(server, order) == [1, 2]


def test_sqlalchemy_reports_every_ignored_error(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    engine = sqlalchemy.create_engine(libraries.SqlAlchemy.url.format(servers("postgres").port))
    aborted = pytest.raises(lockd.DefiniteError, match="ignored the error")
    ignored = suppress(sqlalchemy.exc.DBAPIError)
    with client.lock("orders/42") as lock:
        with aborted, lock.fenced(engine) as session, ignored:
            session.add(Order(id=42))
            session.flush()
        with aborted, engine.connect() as connection, lock.fenced(connection), ignored:
            connection.execute(text("select 1 / 0"))
        with aborted, lock.fenced(engine) as session:
            with ignored:
                session.execute(text("select 1 / 0"))
            session.commit()
        with lock.fenced(engine) as session, ignored, session.begin_nested():
            session.execute(text("select 1 / 0"))
    engine.dispose()


def test_django_reports_a_pending_rollback(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    alias = django_alias(servers("postgres").port)
    with closing(django.db.connections[alias]) as connection, client.lock("orders/42") as lock:
        with pytest.raises(lockd.DefiniteError, match="rolled back"), lock.fenced(connection):
            # Django's ORM wraps its writes in an atomic block without a savepoint, like this one.
            with suppress(KeyError), django.db.transaction.atomic(alias, savepoint=False):
                raise KeyError


def assert_has_no_ticket(error: BaseException, lock: lockd.Lock) -> None:
    report = "".join(traceback.format_exception(type(error), error, None)) + repr(error)
    parts = [lock.ticket[at : at + 12] for at in range(len(lock.ticket) - 11)]
    assert not any(part in report for part in parts), report


@pytest.mark.parametrize(
    "kind", [libraries.SqlAlchemy, libraries.SqlAlchemySession, libraries.SqlAlchemyMariaDb]
)
def test_a_refusal_does_not_quote_the_ticket(
    client: lockd.Client, servers: Callable[[str], Server], kind: Any
) -> None:
    library = kind(servers(kind.kind).port)

    async def scenario() -> None:
        strict = library.pool.execution_options(isolation_level="REPEATABLE READ")
        with client.lock("orders/42") as lock, strict.connect() as connection:
            connection.execute(text("select * from orders"))
            with pytest.raises(sqlalchemy.exc.DBAPIError) as caught, lock.fenced(connection):
                pass
            assert_has_no_ticket(caught.value, lock)

    library.run(scenario())


def test_an_asyncpg_refusal_does_not_quote_the_ticket(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    async def main() -> None:
        async with libraries.SqlAlchemyAsync(servers("postgres").port).opened() as engine:
            strict = engine.execution_options(isolation_level="REPEATABLE READ")
            async with client.lock("orders/42") as lock, AsyncSession(strict) as session:
                await session.execute(text("select * from orders"))
                with pytest.raises(sqlalchemy.exc.DBAPIError) as caught:
                    await lock.fenced(session).__aenter__()
                assert_has_no_ticket(caught.value, lock)

    asyncio.run(main())


def test_a_redis_error_does_not_quote_the_ticket(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    server = servers("redis")
    with client.lock("orders/42") as lock:
        with redis.Redis(port=server.direct, single_connection_client=True) as bare:
            with pytest.raises(redis.ResponseError) as caught:
                lock.show(bare)
            assert_has_no_ticket(caught.value, lock)
        with redis.Redis(port=server.port) as fenced, fenced.pipeline(transaction=False) as queue:
            lock.show(queue)
            # redis-py formats the arguments of a failed command in this way.
            assert lock.ticket not in map(str, queue.command_stack[0][0])
            queue.execute()


@pytest.mark.parametrize("kind", [*contract_libraries.ALL, libraries.Redis])
@pytest.mark.lowest_versions
def test_a_stale_second_lock_leaves_the_first_its_transaction(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], kind: Any
) -> None:
    server, first, second = servers(kind.kind), next(ORDERS), next(ORDERS)
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, first) as outer, library.fenced(outer) as handle:
            await library.execute(handle, library.insert(first, 1))
            with pytest.raises(lockd.LockLost, match="stale ticket"), unaware():
                async with library.lock(client, second) as inner:
                    await library.call(take_over, cell, client, server, second)
                    await library.fenced(inner, handle).__aenter__()
            await library.execute(handle, library.insert(first, 2))

    library.run(scenario())
    assert written(server, first) == [1, 2]


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.lowest_versions
def test_a_refused_redis_pipeline_is_not_committed(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], is_atomic: bool
) -> None:
    server, order = servers("redis"), next(ORDERS)
    with redis.Redis(port=server.port) as shared, pytest.raises(lockd.LockLost) as caught:
        with client.lock(f"orders/{order}") as lock, unaware(), lock.fenced(shared) as bound:
            take_over(cell, client, server, order)
            with suppress(redis.RedisError):
                bound.pipeline(is_atomic).rpush(f"order:{order}", 1).execute(raise_on_error=False)
    assert (caught.value.outcome, written(server, order)) == (lockd.Outcome.UNKNOWN, [2])


class Pg8000(libraries.SqlAlchemy):
    url = "postgresql+pg8000://app@127.0.0.1:{}/postgres"


@pytest.mark.parametrize("kind", [Pg8000, libraries.SqlAlchemyAsyncMariaDb])
def test_other_drivers_of_sqlalchemy_report_a_stale_ticket(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], kind: Any
) -> None:
    server, order = servers(kind.kind), next(ORDERS)
    library = kind(server.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="stale ticket"), unaware():
            async with library.lock(client, order) as lock:
                await library.call(take_over, cell, client, server, order)
                await library.fenced(lock).__aenter__()

    library.run(scenario())
