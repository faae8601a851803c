"""Which blocks share a transaction, and when their locks are released."""

from __future__ import annotations

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, Any

import contract_libraries
import libraries
import psycopg
import pytest
import sqlalchemy
from libraries import ORDERS, conninfo, written
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import AsyncSession
from test_fenced import POSTGRES
from test_fenced_postgres import Base, Order, engine, insert, order, server  # noqa: F401

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

COMMITTING = [kind for kind in contract_libraries.ALL if kind.can_commit]
# More locks than the 16 tickets that a transaction can carry.
MANY = 18


@contextmanager
def other_request(client: lockd.Client, database: object) -> Iterator[Any]:
    """Keep a block open as a FastAPI dependency does: on this thread, in another context."""
    with ExitStack() as stack:
        lock = stack.enter_context(client.lock(f"orders/{next(ORDERS)}"))
        yield contextvars.Context().run(stack.enter_context, lock.fenced(database))


def test_a_request_cannot_join_through_a_shared_connection(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine
) -> None:
    django_alias = libraries.django_alias(server.port)
    with closing(psycopg.connect(conninfo(server.port))) as connection:
        scoped = orm.scoped_session(orm.sessionmaker(engine))
        of_django = libraries.django.db.connections[django_alias]
        for shared in (connection, scoped, of_django):
            with other_request(client, shared), client.lock("orders/42") as lock:
                with pytest.raises(RuntimeError, match="another thread or task"):
                    lock.fenced(shared).__enter__()
        of_django.close()


def test_the_consumer_of_a_generator_has_its_own_transaction(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    def sessions() -> Iterator[orm.Session]:
        with lock.fenced(engine) as outer:
            yield outer
            with lock.fenced(engine) as inner:
                yield inner

    with client.lock("orders/42") as lock, closing(sessions()) as generator:
        outer = next(generator)
        with lock.fenced(engine) as consumer:
            assert consumer is not outer
        assert next(generator) is outer


def test_a_context_manager_opens_its_block_for_its_caller(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    @contextmanager
    def transaction() -> Iterator[orm.Session]:
        with lock.fenced(engine) as session:
            yield session

    with client.lock("orders/42") as lock, transaction() as outer, transaction() as inner:
        assert inner is outer


def test_the_next_job_of_an_executor_has_its_own_transaction(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    with client.lock("orders/42") as lock, ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        first, second = (thread.submit(stack.enter_context, lock.fenced(engine)) for _ in range(2))
        assert first.result() is not second.result()


def test_a_session_joins_on_any_thread(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int
) -> None:
    def endpoint(session: orm.Session) -> None:
        with client.lock(f"orders/{order}") as lock, lock.fenced(session):
            session.execute(text(insert(order)))

    with orm.Session(engine) as session, other_request(client, session):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(endpoint, session).result()
        assert written(server, order) == []
    assert written(server, order) == [1]


def test_another_request_on_the_thread_waits_for_a_kept_lock(
    client: lockd.Client, engine: sqlalchemy.Engine, order: int
) -> None:
    def first_request(session: orm.Session) -> None:
        with client.lock(f"orders/{order}") as lock, lock.fenced(session):
            pass

    with orm.sessionmaker(engine).begin() as session:
        contextvars.Context().run(first_request, session)
        with pytest.raises(lockd.TimedOut):
            client.lock(f"orders/{order}", wait=0.05).acquire()


def test_a_block_cannot_wait_for_a_lock_that_its_worker_has_added(
    client: lockd.Client, engine: sqlalchemy.Engine, order: int
) -> None:
    def work(session: orm.Session) -> None:
        with client.lock(f"orders/{order}") as lock, lock.fenced(session):
            pass

    with client.lock("orders/42") as lock, lock.fenced(engine) as session:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(work, session).result()
        with pytest.raises(lockd.Deadlock):
            client.lock(f"orders/{order}", wait=5).acquire()


def test_inner_blocks_of_two_tasks_cannot_overlap(client: lockd.Client, server: Server) -> None:
    library = libraries.PsycopgAsync(server.port)

    async def scenario() -> None:
        is_inside, may_leave = asyncio.Event(), asyncio.Event()

        async def first() -> None:
            async with lock.fenced(connection):
                is_inside.set()
                await may_leave.wait()

        async with client.lock("orders/42") as lock, library.fenced(lock) as connection:
            task = asyncio.ensure_future(first())
            await is_inside.wait()
            with pytest.raises(RuntimeError, match="one block at a time"):
                await lock.fenced(connection).__aenter__()
            may_leave.set()
            await task

    library.run(scenario())


def test_an_engine_joins_the_block_of_its_sessionmaker(
    client: lockd.Client, engine: sqlalchemy.Engine
) -> None:
    with client.lock("orders/42") as lock, lock.fenced(orm.sessionmaker(engine)) as outer:
        with lock.fenced(engine) as inner:
            assert inner is outer
        tenant = engine.execution_options(schema_translate_map={None: "tenant"})
        with pytest.raises(lockd.InvalidArgument, match="other execution options"):
            lock.fenced(tenant).__enter__()


def test_a_sessionmaker_may_have_binds(client: lockd.Client, engine: sqlalchemy.Engine) -> None:
    with client.lock("orders/42") as lock:
        with lock.fenced(orm.sessionmaker(binds={Base: engine})) as session:
            changed = session.get_one(Order, 42)
            shipped = changed.shipped = not changed.shipped
        with lock.fenced(orm.sessionmaker(engine, autobegin=False)) as session:
            assert session.get_one(Order, 42).shipped is shipped
        two = orm.sessionmaker(binds={Base: engine, Order: engine.execution_options()})
        with pytest.raises(lockd.InvalidArgument, match="cannot tell which database"):
            lock.fenced(two).__enter__()


def test_a_sessionmaker_may_make_async_sessions(
    client: lockd.Client, server: Server, order: int
) -> None:
    library = libraries.SqlAlchemyAsync(server.port)

    async def scenario() -> None:
        factory = orm.sessionmaker(library.pool, class_=AsyncSession)
        async with library.lock(client, order) as lock, lock.fenced(factory) as session:
            await session.execute(text(insert(order)))

    library.run(scenario())
    assert written(server, order) == [1]


def test_a_static_pool_is_refused(client: lockd.Client, engine: sqlalchemy.Engine) -> None:
    static = sqlalchemy.create_engine(engine.url, poolclass=sqlalchemy.StaticPool)
    with client.lock("orders/42") as lock, pytest.raises(lockd.InvalidArgument, match="StaticPool"):
        lock.fenced(static).__enter__()
    static.dispose()


@pytest.mark.parametrize("commits_inside", [False, True])
@pytest.mark.parametrize("kind", COMMITTING)
def test_an_inner_lock_is_released_after_its_commit(
    client: lockd.Client, servers: Callable[[str], Server], kind: Any, commits_inside: bool
) -> None:
    server, orders = servers(kind.kind), [next(ORDERS) for _ in range(MANY)]
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, next(ORDERS)) as job, library.fenced(job) as handle:
            for order in orders:
                async with library.lock(client, order) as lock, library.fenced(lock, handle):
                    await library.execute(handle, library.insert(orders[0], 1))
                    if commits_inside:
                        await library.commit(handle)
                if not commits_inside:
                    await library.commit(handle)
                # In the other libraries, the next inner block notices the commit.
                if commits_inside or kind.can_continue:
                    assert client.who(lock.name) is None

    library.run(scenario())
    assert written(server, orders[0]) == [1] * MANY


def test_a_block_commits_after_it_has_ended_the_callers_transaction(
    client: lockd.Client, server: Server, engine: sqlalchemy.Engine, order: int
) -> None:
    with orm.Session(engine) as session:
        session.begin()
        with client.lock(f"orders/{order}") as lock, lock.fenced(session):
            session.execute(text(insert(order, 1)))
            session.commit()
            session.execute(text(insert(order, 2)))
        assert (client.who(lock.name), written(server, order)) == (None, [1, 2])


@pytest.fixture
def serializable(server: Server) -> Iterator[None]:
    address = f"postgresql://postgres@127.0.0.1:{server.direct}"
    with psycopg.connect(address, autocommit=True) as administrator:
        administrator.execute("alter role app set default_transaction_isolation = serializable")
        yield
        administrator.execute("alter role app reset default_transaction_isolation")


@pytest.mark.usefixtures("serializable")
@pytest.mark.parametrize("kind", [it for it in POSTGRES if it is not libraries.SqlAlchemySession])
def test_two_locks_precede_the_snapshot(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, order) as one, library.lock(client, next(ORDERS)) as two:
            async with library.fenced(one) as handle, library.fenced(two, handle):
                await library.execute(handle, insert(order))

    library.run(scenario())
    assert written(server, order) == [1]


@pytest.mark.parametrize("kind", [libraries.Psycopg, libraries.PyMySql, libraries.Redis])
def test_shared_locks_do_not_stop_the_exclusive_ones(
    client: lockd.Client, servers: Callable[[str], Server], order: int, kind: Any
) -> None:
    server = servers(kind.kind)
    library = kind(server.port)

    async def scenario() -> None:
        with client.all_of([f"orders/{order}"], shared=["prices"]) as lock:
            async with library.fenced(lock) as handle:
                with client.lock("rates", shared=True) as rates, rates.fenced(handle):
                    await library.execute(handle, library.insert(order, 1))

    library.run(scenario())
    assert written(server, order) == [1]
