"""Which code runs under a lock, on SQLite with the test cell."""

import asyncio
import contextvars
import gc
import sqlite3
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import django.db.transaction
import django.test
import pytest
import sqlalchemy
from libraries import PATIENCE, django_alias
from orders import Base, Order
from sqlalchemy import orm, text

import lockd

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from lockd.testing import Cell

pytestmark = pytest.mark.usefixtures("lockd_cell")
client = lockd.Client()


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sqlalchemy.Engine]:
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop", pool_pre_ping=True)
    Base.metadata.create_all(engine)
    yield lockd.fence(lockd.fence(engine))
    engine.dispose()


@pytest.fixture
def connection(engine: sqlalchemy.Engine) -> Iterator[Any]:
    alias = django_alias(0, ENGINE="lockd.django.sqlite3", NAME=engine.url.database)
    with closing(django.db.connections[alias]) as connection:
        yield connection


def put(engine: sqlalchemy.Engine, order: int) -> None:
    with orm.Session(engine) as session, session.begin():
        session.add(Order(id=order))


@lockd.without_locks
def rows(engine: sqlalchemy.Engine) -> list[int]:
    with engine.connect() as connection:
        return list(connection.scalars(text("select id from orders order by id")))


def test_a_lost_lock_refuses_only_its_own_work(lockd_cell: Cell, engine: sqlalchemy.Engine) -> None:
    with pytest.raises(lockd.LockLost), client.lock("job"):
        put(engine, 1)
        lockd_cell.lose("job")
        engine.connect().close()
        with pytest.raises(lockd.LockLost, match="without_locks") as caught:
            put(engine, 0)
        lockd.without_locks(put)(engine, 2)
    lockd.without_locks(put)(engine, 3)
    assert (caught.value.outcome, rows(engine)) == (lockd.Outcome.COMMITTED, [1, 2, 3])
    assert "repeat only the rest" in str(caught.value)
    assert "may have been only a read: check the data" in str(caught.value)


def test_a_task_that_outlives_a_failed_block_is_refused(engine: sqlalchemy.Engine) -> None:
    async def later(order: int) -> None:
        put(engine, order)

    async def main() -> None:
        with suppress(KeyError), client.lock("job") as lock:
            await asyncio.to_thread(put, engine, 1)
            sibling = asyncio.ensure_future(later(0))
            with lockd.without_locks():
                unrelated = asyncio.ensure_future(later(2))
            raise KeyError
        with pytest.raises(lockd.LockLost, match="block failed"):
            await sibling
        await unrelated
        assert lock.fenced_transactions == 1

    asyncio.run(main())
    assert rows(engine) == [1, 2]


def test_the_tasks_of_a_former_leader_are_refused(engine: sqlalchemy.Engine) -> None:
    election = client.election("job")

    async def lead() -> contextvars.Context:
        async with election.campaign():
            return contextvars.copy_context()

    @election.campaign()
    def decorated() -> contextvars.Context:
        put(engine, 1)
        return contextvars.copy_context()

    with lockd.without_locks(), election.campaign():
        inherited = contextvars.copy_context()
        with lockd.without_locks():
            shared = contextvars.copy_context()
    for context in (inherited, asyncio.run(lead()), inherited.copy().run(decorated)):
        with pytest.raises(lockd.LockLost, match="released"):
            context.run(put, engine, 0)
    shared.run(put, engine, 2)
    lockd.without_locks(put)(engine, 3)
    assert rows(engine) == [1, 2, 3]


def test_work_that_outlives_a_block_without_locks_is_fenced_only_in_its_transaction(
    engine: sqlalchemy.Engine,
) -> None:
    with lockd.without_locks(), engine.connect() as connection:
        with client.lock("job") as lock:
            context = contextvars.copy_context()
            connection.execute(text("insert into orders (id) values (1)"))
        context.run(connection.execute, text("insert into orders (id) values (2)"))
        assert client.who("job") is not None
        context.run(connection.commit)
    context.run(put, engine, 3)
    context.run(put, engine, 4)
    assert (lock.fenced_transactions, rows(engine)) == (1, [1, 2, 3, 4])


def test_a_new_grant_does_not_replace_a_lost_one_inside_its_block(
    lockd_cell: Cell, engine: sqlalchemy.Engine
) -> None:
    with pytest.raises(lockd.LockLost), client.lock("job"):
        lockd_cell.lose("job")
        with client.lock("job"):
            put(engine, 1)
    assert rows(engine) == []


def test_a_chain_of_jobs_does_not_collect_their_locks() -> None:
    def job(number: int) -> contextvars.Context:
        with client.lock(f"job/{number}") as lock:
            losses.add(lock.lost)
            return contextvars.copy_context()

    losses: weakref.WeakSet[object] = weakref.WeakSet()
    context = contextvars.copy_context()
    for number in range(10):
        context = context.run(job, number)
    gc.collect()
    assert len(losses) == 2


@pytest.mark.parametrize("finder", ["check", "release"])
@pytest.mark.parametrize("is_refused", [False, True])
def test_a_loss_has_an_outcome_only_if_lockd_has_seen_work(
    lockd_cell: Cell, engine: sqlalchemy.Engine, finder: str, is_refused: bool
) -> None:
    with pytest.raises(lockd.LockLost) as caught, client.lock("job") as lock:
        lockd_cell.lose("job")
        if is_refused:
            with pytest.raises(lockd.LockLost):
                put(engine, 1)
        if finder == "check":
            lock.check()
    expected = lockd.Outcome.ROLLED_BACK if is_refused else lockd.Outcome.UNKNOWN
    assert caught.value.outcome is expected


def test_a_release_that_a_transaction_defers_for_long_is_logged(
    engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with orm.Session(engine) as session:
        with client.lock("brief"):
            session.add(Order(id=1))
        session.commit()
        with client.lock("kept"):
            session.execute(text("delete from orders"))
        deadline = time.monotonic() + PATIENCE
        while "lock kept is still held" not in caplog.text:
            assert time.monotonic() < deadline
            time.sleep(0.05)
    assert "close that transaction" in caplog.text
    assert "brief" not in caplog.text


def test_a_lock_is_lent_to_a_thread_for_one_call(engine: sqlalchemy.Engine) -> None:
    lock = client.lock("job").acquire()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lock.lend(put), engine, 1).result()
        assert isinstance(thread.submit(put, engine, 0).exception(), lockd.NoLock)
        thread.submit(lockd.without_locks(put), engine, 2).result()
        lock.release()
        assert isinstance(thread.submit(lock.lend(put), engine, 0).exception(), lockd.LockLost)
    assert (lock.fenced_transactions, rows(engine)) == (1, [1, 2])


def test_blocks_may_end_out_of_order_and_elsewhere(engine: sqlalchemy.Engine) -> None:
    first, second = client.lock("first"), client.lock("second")
    locks = first.__enter__(), second.__enter__()
    first.__exit__(None, None, None)
    put(engine, 1)
    contextvars.Context().run(second.__exit__, None, None, None)
    with pytest.raises(lockd.NoLock, match="has no lock"):
        put(engine, 2)
    assert [lock.fenced_transactions for lock in locks] == [0, 1]


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("change", ["add", "set", "delete"])
@pytest.mark.lowest_versions
def test_unflushed_changes_keep_their_lock(
    lockd_cell: Cell, engine: sqlalchemy.Engine, change: str, is_lost: bool
) -> None:
    lockd.without_locks(put)(engine, 1)
    with orm.Session(engine) as session:
        order = lockd.without_locks(session.get)(Order, 1)
        with client.lock("job") as lock:
            if change == "set":
                order.id = 2
            else:
                getattr(session, change)(order if change == "delete" else Order(id=2))
        assert client.who("job") is not None
        if is_lost:
            lockd_cell.lose("job")
            with pytest.raises(lockd.LockLost):
                session.commit()
        else:
            session.commit()
            assert (client.who("job"), lock.fenced_transactions) == (None, 1)
    assert (rows(engine) == [1]) == is_lost


def test_a_forgotten_session_does_not_keep_its_lock(engine: sqlalchemy.Engine) -> None:
    with client.lock("job"):
        session = orm.Session(engine)
        session.execute(text("insert into orders (id) values (1)"))
        session.add(Order(id=2))
    del session
    gc.collect()
    with client.lock("job", wait=PATIENCE, owner="the next"):
        assert rows(engine) == []


def test_a_lock_in_another_threads_transaction_is_not_taken_again(
    engine: sqlalchemy.Engine,
) -> None:
    with ThreadPoolExecutor(1) as thread, engine.connect() as connection:
        with client.lock("job") as lock:
            write = lock.lend(lambda: connection.execute(text("delete from orders")))
            thread.submit(write).result()
        with pytest.raises(lockd.NotAvailable):
            client.lock("job", wait=0).acquire()
        assert isinstance(thread.submit(write).exception(), lockd.LockLost)
        with pytest.raises(lockd.LockLost, match="released"):
            connection.commit()


def test_a_refused_commit_discards_its_callbacks(
    lockd_cell: Cell, engine: sqlalchemy.Engine, connection: Any
) -> None:
    called = []
    with pytest.raises(lockd.LockLost), django.db.transaction.atomic(connection.alias):
        with client.lock("job"):
            connection.cursor().execute("insert into orders (id) values (1)")
            connection.on_commit(lambda: called.append(1))
        lockd_cell.lose("job")
    with django.db.transaction.atomic(connection.alias):
        connection.on_commit(lambda: called.append(2))
    assert (called, rows(engine)) == ([2], [])


@pytest.mark.lowest_versions
def test_a_django_test_case_keeps_no_lock(lockd_cell: Cell, connection: Any) -> None:
    case: Any = type("Case", (django.test.TestCase,), {"databases": {connection.alias}})
    atomics = case._enter_atomics()  # noqa: SLF001
    with pytest.raises(lockd.LockLost, match="without_locks"), client.lock("job"):
        connection.cursor().execute("delete from orders")
        lockd_cell.lose("job")
        connection.cursor().execute("delete from orders")
    with django.db.transaction.atomic(connection.alias), client.lock("job", wait=0) as lock:
        connection.cursor().execute("delete from orders")
    assert (client.who("job"), lock.fenced_transactions) == (None, 1)
    case._rollback_atomics(atomics)  # noqa: SLF001


@pytest.mark.lowest_versions
def test_a_shared_django_connection_is_not_mistaken_for_a_test_case(connection: Any) -> None:
    connection.inc_thread_sharing()
    with ThreadPoolExecutor(1) as thread, django.db.transaction.atomic(connection.alias):
        with client.lock("job") as lock:
            write = lock.lend(lambda: connection.cursor().execute("delete from orders"))
            thread.submit(write).result()
        assert client.who("job") is not None
    assert client.who("job") is None


def test_only_an_idle_engine_with_a_known_driver_is_wrapped(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match=r"lockd\.django"):
        lockd.fence(django.db.connection)
    with pytest.raises(TypeError, match="pass its engine"):
        lockd.fence(orm.sessionmaker())
    with pytest.raises(lockd.InvalidArgument, match="pg8000"):
        lockd.fence(sqlalchemy.create_engine("postgresql+pg8000://"))
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/busy")
    with engine.connect(), pytest.raises(lockd.InvalidArgument, match="in use"):
        lockd.fence(engine)
    engine.dispose()


@pytest.mark.lowest_versions
@pytest.mark.parametrize("way", ["creator", "pool", "earlier listener", "later listener"])
def test_an_engine_keeps_its_own_way_to_connect(way: str) -> None:
    own = sqlite3.connect(":memory:")
    options = {"creator": lambda: own, "pool": sqlalchemy.StaticPool(lambda: own)}
    engine = sqlalchemy.create_engine("sqlite://", **{way: options[way]} if way in options else {})
    if way == "later listener":
        lockd.fence(engine)
    if "listener" in way:
        sqlalchemy.event.listen(engine, "do_connect", lambda *_: own)
    lockd.without_locks(Base.metadata.create_all)(engine)
    with closing(own), client.lock("job") as lock:
        put(lockd.fence(engine), 1)
        assert own.execute("select id from orders").fetchall() == [(1,)]
    assert lock.fenced_transactions == 1


@pytest.mark.lowest_versions
def test_a_connection_taken_before_the_wrapping_is_refused_under_a_lock() -> None:
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with engine.connect() as early:
        lockd.fence(engine)
        lockd.without_locks(early.execute)(text("select 1"))
        with pytest.raises(lockd.InvalidArgument, match="not wrapped"):
            early.execute(text("select 1"))
        with client.lock("job"), pytest.raises(lockd.InvalidArgument, match="not wrapped"):
            early.execute(text("select 1"))


def test_without_locks_decorates_with_parentheses_too(engine: sqlalchemy.Engine) -> None:
    class Failures:
        @lockd.without_locks()
        @staticmethod
        async def record(order: int) -> None:
            put(engine, order)

    with client.lock("job") as lock:
        asyncio.run(Failures().record(1))
        put(engine, 2)
    assert (lock.fenced_transactions, rows(engine)) == (1, [1, 2])
