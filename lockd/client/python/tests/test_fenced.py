"""The behaviour of `lock.fenced` that is the same for asyncpg and redis-py."""

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import libraries
import pytest
from libraries import ORDERS, POOL_SIZE, unaware, written
from tracers import assert_has_no_ticket

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

pytestmark = pytest.mark.lowest_versions


@pytest.fixture(params=libraries.FENCED)
def kind(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def server(servers: Callable[[str], Server], kind: Any) -> Server:
    return servers(kind.kind)


@pytest.fixture
def library(server: Server, kind: Any) -> Any:
    return kind(server.port)


def take_over(cell: Cell, client: lockd.Client, server: Server, order: int) -> None:
    """Break the lock of an order, and write the token 2 as its next holder."""
    successor = (libraries.Redis if server.kind == "redis" else libraries.Asyncpg)(server.port)

    async def write() -> None:
        async with successor.lock(client, order) as lock, successor.fenced(lock) as handle:
            await successor.execute(handle, successor.insert(order, 2))

    cell.break_lock(f"orders/{order}", "--now")
    successor.run(write())


async def assert_no_ticket_is_left(library: Any, order: int) -> None:
    for _ in range(POOL_SIZE):
        with pytest.raises(Exception, match="needs a ticket"):
            await library.plain(library.insert(order, 0))


def test_it_commits_before_the_release(client: lockd.Client, server: Server, library: Any) -> None:
    order = next(ORDERS)

    async def scenario() -> None:
        async with library.lock(client, order) as lock:
            async with library.fenced(lock) as handle:
                await library.execute(handle, library.insert(order, 1))
            assert written(server, order) == [1]
            await assert_no_ticket_is_left(library, order)
        with pytest.raises(lockd.LockLost, match="released"):
            async with library.fenced(lock):
                pytest.fail("the block has run")

    library.run(scenario())


def test_an_exception_rolls_back(client: lockd.Client, server: Server, library: Any) -> None:
    order = next(ORDERS)

    async def scenario() -> None:
        async with library.lock(client, order) as lock:
            with pytest.raises(KeyError):
                async with library.fenced(lock) as handle:
                    await library.execute(handle, library.insert(order, 1))
                    raise KeyError
            await assert_no_ticket_is_left(library, order)

    library.run(scenario())
    assert written(server, order) == ([1] if server.kind == "redis" else [])


@pytest.mark.parametrize("kind", [libraries.Asyncpg, libraries.RedisAsync])
def test_cancellation_leaves_no_ticket(client: lockd.Client, library: Any) -> None:
    order = next(ORDERS)

    async def write(lock: lockd.Lock) -> None:
        async with library.fenced(lock) as handle:
            await library.execute(handle, library.insert(order, 1))

    async def scenario() -> None:
        async with library.lock(client, order) as lock:
            await write(lock)
            # Cancel at later and later points, from before BEGIN to after COMMIT.
            for delay in (0, 0.0002, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016):
                task = asyncio.ensure_future(write(lock))
                await asyncio.sleep(delay)
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task
                await assert_no_ticket_is_left(library, order)
            await write(lock)

    library.run(scenario())


@pytest.mark.parametrize("has_written", [False, True], ids=["refused", "session ended"])
def test_a_newer_holder_raises_lock_lost(
    cell: Cell, client: lockd.Client, server: Server, library: Any, has_written: bool
) -> None:
    order = next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has") as caught:
            async with library.lock(client, order) as lock, library.fenced(lock) as handle:
                if has_written:
                    await library.execute(handle, library.insert(order, 1))
                await library.call(take_over, cell, client, server, order)
                await library.execute(handle, library.insert(order, 3))
        assert not isinstance(caught.value.__cause__, (lockd.Error, type(None)))
        is_undone = caught.value.outcome is lockd.Outcome.ROLLED_BACK
        assert is_undone is (server.kind == "postgres")
        await assert_no_ticket_is_left(library, order)

    library.run(scenario())
    assert written(server, order) == ([1, 2] if has_written and server.kind == "redis" else [2])


def test_a_bare_server_raises_no_gateway(client: lockd.Client, server: Server, kind: Any) -> None:
    library = kind(server.direct)

    async def scenario() -> None:
        with pytest.raises(lockd.NoGateway):
            async with library.lock(client, 1) as lock, library.fenced(lock):
                pytest.fail("the block has run")

    library.run(scenario())


@pytest.mark.parametrize("lost", [0, 1], ids=["outer", "inner"])
def test_a_nested_block_presents_both_tickets(
    cell: Cell, client: lockd.Client, server: Server, library: Any, lost: int
) -> None:
    first, second = next(ORDERS), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has"):
            async with library.lock(client, first) as outer, library.fenced(outer) as handle:
                async with library.lock(client, second) as inner:
                    async with library.fenced(inner, handle) as both:
                        await library.call(take_over, cell, client, server, (first, second)[lost])
                        await library.execute(both, library.insert(first, 1))

    library.run(scenario())
    assert 1 not in written(server, first)


def test_a_stale_second_lock_leaves_the_first_its_block(
    cell: Cell, client: lockd.Client, server: Server, library: Any
) -> None:
    first, second = next(ORDERS), next(ORDERS)

    async def scenario() -> None:
        async with library.lock(client, first) as outer, library.fenced(outer) as handle:
            await library.execute(handle, library.insert(first, 1))
            with pytest.raises(lockd.LockLost, match="stale ticket") as caught, unaware():
                async with library.lock(client, second) as inner:
                    await library.call(take_over, cell, client, server, second)
                    await library.fenced(inner, handle).__aenter__()
            assert_has_no_ticket(caught.value, inner)
            await library.execute(handle, library.insert(first, 2))

    library.run(scenario())
    assert written(server, first) == [1, 2]


def test_the_pool_is_refused_inside_its_own_block(client: lockd.Client, library: Any) -> None:
    async def scenario() -> None:
        async with library.lock(client, next(ORDERS)) as lock:
            async with library.fenced(lock):
                with pytest.raises(lockd.InvalidArgument, match="the outer block has yielded"):
                    await library.fenced(lock).__aenter__()
            async with library.fenced(lock):
                pass

    library.run(scenario())


def test_the_object_is_unusable_after_its_block(
    client: lockd.Client, server: Server, library: Any
) -> None:
    order, ended = next(ORDERS), pytest.raises(RuntimeError, match="has ended")

    async def scenario() -> None:
        async with library.lock(client, order) as lock, library.fenced(lock) as outer:
            async with library.fenced(lock, outer) as inner:
                pass
            with ended:
                await library.execute(inner, library.insert(order, 0))
            with ended:
                await library.fenced(lock, inner).__aenter__()
            await library.execute(outer, library.insert(order, 1))

    library.run(scenario())
    assert written(server, order) == [1]


def test_a_release_inside_the_block_waits_for_its_end(client: lockd.Client, library: Any) -> None:
    async def scenario() -> None:
        lock = client.lock(f"orders/{next(ORDERS)}").acquire()
        async with library.fenced(lock):
            lock.release()
            assert client.who(lock.name) is not None
        assert client.who(lock.name) is None

    library.run(scenario())


def test_shared_locks_do_not_stop_the_exclusive_ones(
    client: lockd.Client, server: Server, library: Any
) -> None:
    order = next(ORDERS)

    async def scenario() -> None:
        with client.all_of([f"orders/{order}"], shared=["prices"]) as lock:
            async with library.fenced(lock) as handle:
                with client.lock("rates", shared=True) as rates:
                    async with library.fenced(rates, handle) as both:
                        await library.execute(both, library.insert(order, 1))

    library.run(scenario())
    assert written(server, order) == [1]


def test_debug_logs_contain_no_ticket(
    client: lockd.Client, library: Any, caplog: pytest.LogCaptureFixture
) -> None:
    order = next(ORDERS)
    caplog.set_level(logging.DEBUG)

    async def scenario() -> None:
        async with library.lock(client, order) as lock, library.fenced(lock) as handle:
            await library.execute(handle, library.insert(order, 1))
            logging.getLogger().info("%r %s %r %r", lock, lock.fenced(handle), vars(lock), handle)

    library.run(scenario())
    assert "lockd.Lock" in caplog.text
    assert "lk1." not in caplog.text


def test_the_wrong_kind_of_with_is_refused(client: lockd.Client, library: Any) -> None:
    async def scenario() -> None:
        async with library.lock(client, next(ORDERS)) as lock:
            block, is_async = lock.fenced(library.pool), isinstance(library, libraries.Async)
            with pytest.raises(TypeError, match="use `async with" if is_async else "use `with"):
                await (block.__enter__ if is_async else block.__aenter__)()

    library.run(scenario())
