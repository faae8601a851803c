"""A wrapped pool runs a statement only under a lock or in `without_locks`, on a test cell."""

import asyncio
import contextvars
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
import sqlalchemy
from test_wrapped_context import client, engine, put, rows  # noqa: F401

import lockd
import lockd.psycopg

if TYPE_CHECKING:
    from lockd.testing import Cell

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

pytestmark = pytest.mark.usefixtures("lockd_cell")


@pytest.mark.parametrize("is_marked", [False, True])
def test_a_thread_of_a_holder_is_refused_and_told_to_lend(
    engine: sqlalchemy.Engine, is_marked: bool
) -> None:
    def job() -> BaseException | None:
        with client.lock("job"), ThreadPoolExecutor(1) as thread:
            return thread.submit(put, engine, 0).exception()

    error = lockd.without_locks(job)() if is_marked else job()
    assert isinstance(error, lockd.NoLock)
    assert str(error).index("lend") < str(error).index("without_locks")
    assert (error.outcome, rows(engine)) == (lockd.Outcome.UNKNOWN, [])


def test_a_transaction_that_a_lock_has_joined_needs_no_context(engine: sqlalchemy.Engine) -> None:
    with engine.begin() as db:
        with client.lock("job"):
            db.exec_driver_sql("insert into orders (id) values (1)")
        db.exec_driver_sql("insert into orders (id) values (2)")
        assert client.who("job") is not None
    assert rows(engine) == [1, 2]


def test_an_eager_task_inherits_locks_and_keeps_its_own(engine: sqlalchemy.Engine) -> None:
    async def child(order: int) -> int:
        put(engine, order)
        async with client.lock(f"orders/{order}") as lock:
            await asyncio.sleep(0)
            put(engine, order + 10)
        return lock.fenced_transactions

    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with client.lock("job") as lock:
            assert await asyncio.gather(child(1), child(2)) == [1, 1]
        assert lock.fenced_transactions == 4
        with pytest.raises(lockd.NoLock, match="has no lock"):
            put(engine, 0)

    asyncio.run(main())
    assert rows(engine) == [1, 2, 11, 12]


def test_a_shared_lock_has_a_block(engine: sqlalchemy.Engine) -> None:
    with client.lock("prices", shared=True):
        put(engine, 1)
        late = contextvars.copy_context()
    with pytest.raises(lockd.NoLock, match="the block of lock prices has ended"):
        late.run(put, engine, 0)
    with lockd.without_locks(), client.lock("prices", shared=True):
        ordinary = contextvars.copy_context()
        with client.lock("job"):
            inner = contextvars.copy_context()
    ordinary.run(put, engine, 2)
    with pytest.raises(lockd.NoLock, match="has ended"):
        inner.run(put, engine, 0)
    assert rows(engine) == [1, 2]


def test_acquire_fences_until_the_release(engine: sqlalchemy.Engine) -> None:
    async def main() -> None:
        lock = await client.lock("job")
        put(engine, 2)
        await lock.arelease()
        assert lock.fenced_transactions == 1
        put(engine, 0)

    acquisition = client.lock("job")
    lock = acquisition.acquire()
    put(engine, 1)
    acquisition.release()
    with pytest.raises(lockd.NoLock, match="has no lock"):
        put(engine, 0)
    with pytest.raises(lockd.NoLock, match="has no lock"):
        asyncio.run(main())
    assert (lock.fenced_transactions, rows(engine)) == (1, [1, 2])


@lockd.without_locks
def test_a_lost_lock_of_acquire_refuses_work_until_its_release(
    lockd_cell: Cell, engine: sqlalchemy.Engine
) -> None:
    lock = client.lock("job").acquire()
    lockd_cell.lose("job")
    with pytest.raises(lockd.LockLost, match=r"release\(\)"):
        put(engine, 0)
    with suppress(lockd.LockLost):
        lock.release()
    put(engine, 1)
    assert rows(engine) == [1]


@lockd.without_locks
def test_another_thread_can_end_the_block_of_acquire(engine: sqlalchemy.Engine) -> None:
    lock = client.lock("job").acquire()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lock.release).result()
    put(engine, 1)
    assert (lock.fenced_transactions, rows(engine)) == (0, [1])


def test_strict_is_a_flag_that_an_engine_gets_once(engine: sqlalchemy.Engine) -> None:
    with pytest.raises(lockd.InvalidArgument, match="already wrapped with `strict=True`"):
        lockd.fence(engine, strict=False)
    with pytest.raises(TypeError, match="True or False"):
        lockd.fence(sqlalchemy.create_engine("sqlite://"), strict=None)


def test_a_health_check_needs_no_lock(engine: sqlalchemy.Engine) -> None:
    with engine.connect() as db:
        assert [db.exec_driver_sql(it).scalar() for it in ("SELECT 1", " select 1;\n")] == [1, 1]
        with pytest.raises(lockd.NoLock):
            db.exec_driver_sql("select 1 from orders")


def test_the_first_refusal_is_printed_without_any_set_up_of_logging() -> None:
    program = """if True:
        import concurrent.futures, lockd, sqlalchemy
        engine = lockd.fence(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))
        with concurrent.futures.ThreadPoolExecutor(2) as threads:
            threads.map(lambda _: engine.connect().exec_driver_sql("select 2"), range(5))
    """
    job = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert job.stderr.count(b"NoLock") == 1, job.stderr
