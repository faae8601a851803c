"""`lockd.testing`, and with its help the decorator and `who`."""

import asyncio
import inspect
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import pytest
import redis
import sqlalchemy
import sqlalchemy.orm

import lockd
import lockd.testing

if TYPE_CHECKING:
    from collections.abc import Callable

    from databases import Server

    from lockd.testing import Cell

# Create the client as an application's module would: at import time, without a configuration.
client = lockd.Client()


def test_a_module_level_client_uses_each_new_cell() -> None:
    for _ in range(2):
        with lockd.testing.Cell() as cell:
            lock = client.lock("job", wait=0).acquire()
            with pytest.raises(lockd.TimedOut):
                cell.client().lock("job", wait=0.05).acquire()
        assert lock.lost.is_set()
    with pytest.raises(lockd.DefiniteError, match=r"client\.toml"):
        client.lock("job").acquire()


def test_lose_notifies_the_holder_and_frees_the_lock_at_once(lockd_cell: Cell) -> None:
    with pytest.raises(lockd.LockLost), client.lock("job") as lock:
        lockd_cell.lose("job")
        assert lock.lost.is_set()
        with lockd_cell.client().lock("job", wait=0) as successor:
            assert successor.token > lock.token
    with pytest.raises(lockd.DefiniteError, match="nobody holds it"):
        lockd_cell.lose("job")


def test_who_lists_holders_and_waiters(lockd_cell: Cell) -> None:
    first = lockd_cell.client(description="first", labels={"team": "billing"})
    assert client.who("job") is None
    with ThreadPoolExecutor() as threads, first.lock("job", metadata="import", owner="me") as lock:
        threads.submit(
            lambda: lockd_cell.client(description="second").lock("job").acquire().release()
        )
        while not (found := client.who("job")).waiters:
            pass
    (holder,), (waiter,) = found
    assert (holder.token, holder.metadata, holder.owner) == (lock.token, b"import", "me")
    assert (holder.description, holder.labels) == ("first", {"team": "billing"})
    assert waiter.description == "second"


@pytest.mark.usefixtures("lockd_cell")
def test_a_decorator_locks_each_call() -> None:
    @client.lock("orders/{order}/{part}", wait=0)
    def ship(lock: lockd.Lock, order: int, part: str = "all", *notes: str) -> tuple[object, ...]:
        lock.check()
        return lock.name, order, part, notes

    assert ship(42) == ("orders/42/all", 42, "all", ())
    assert ship(42, "box", "fragile") == ("orders/42/box", 42, "box", ("fragile",))
    assert list(inspect.signature(ship).parameters) == ["order", "part", "notes"]
    with client.lock("orders/42/all"), pytest.raises(lockd.NotAvailable):
        ship(order=42)


@pytest.mark.usefixtures("lockd_cell")
def test_a_decorated_coroutine_holds_the_lock() -> None:
    @client.lock("job")
    async def holders(**options: object) -> tuple[int, object]:
        await asyncio.sleep(0)
        return len((await client.awho("job")).holders), options

    async def main() -> list[tuple[int, object]]:
        return await asyncio.gather(holders(), holders(a=1))

    assert asyncio.run(main()) == [(1, {}), (1, {"a": 1})]


def test_a_decorator_reports_misuse_at_import() -> None:
    with pytest.raises(lockd.InvalidArgument, match=r"no parameter for \{id\}"):
        client.lock("orders/{id}")(lambda order: order)
    with pytest.raises(TypeError, match="generator"):
        client.lock("job")(lambda: (yield))
    with pytest.raises(TypeError, match="name of a lock is a str"):
        client.lock(lambda: None)


def test_the_testing_module_loads_on_first_use() -> None:
    source = "import lockd, sys; assert 'pytest' not in sys.modules; lockd.testing.Cell().close()"
    subprocess.run([sys.executable, "-c", source], check=True)
    assert not hasattr(lockd, "tseting")


def test_another_client_finds_a_kept_lock_taken(lockd_cell: Cell) -> None:
    engine = lockd.fence(sqlalchemy.create_engine("sqlite://"))
    with sqlalchemy.orm.Session(engine) as session, session.begin():
        with client.lock("job"):
            session.execute(sqlalchemy.text("create table jobs as select 1 as id"))
            session.execute(sqlalchemy.text("delete from jobs"))
        with pytest.raises(lockd.NotAvailable):
            lockd_cell.client().lock("job", wait=0).acquire()
    engine.dispose()


def test_an_acquisition_fences_with_its_own_lock(
    lockd_cell: Cell, servers: Callable[[str], Server]
) -> None:
    store, lock = redis.Redis(port=servers("redis").port), client.lock("job")
    with lock, lock.fenced(store) as fenced:
        fenced.set("job", 1)
    with pytest.raises(RuntimeError, match="does not hold the lock"):
        lock.fenced(store)
    lock.acquire()
    with lock.fenced(store) as fenced:
        assert fenced.get("job") == b"1"
    lockd_cell.lose("job")
    with ThreadPoolExecutor(1) as successor:
        with pytest.raises(RuntimeError, match="does not hold the lock"):
            successor.submit(lock.fenced, store).result()
        successor.submit(lock.acquire).result()
        with pytest.raises(lockd.LockLost), lock.fenced(store):
            pytest.fail("the block has run")
        successor.submit(lock.release).result()
    with pytest.raises(lockd.LockLost):
        lock.release()
