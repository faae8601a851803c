"""The same locks in tasks of asyncio."""

import asyncio
from typing import TYPE_CHECKING

import pytest

import lockd

if TYPE_CHECKING:
    from conftest import Cell

# The test starts more tasks than an event loop's executor has threads.
TASKS = 100


def test_tasks_take_turns(client: lockd.Client) -> None:
    tokens: list[int] = []

    async def work() -> None:
        async with client.lock("turns") as lock:
            await asyncio.sleep(0)
            tokens.append(lock.token)

    async def main() -> None:
        await asyncio.gather(*(work() for _ in range(TASKS)))

    asyncio.run(main())
    assert len(tokens) == TASKS
    assert tokens == sorted(set(tokens))


def test_a_task_that_is_cancelled_leaves_the_queue(client: lockd.Client) -> None:
    async def main() -> None:
        async with client.lock("queue"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.lock("queue"), 0.1)
        lock = await client.lock("queue", wait=0)
        await lock.arelease()

    asyncio.run(main())


def test_an_acquisition_that_waits_is_for_one_block_at_a_time(
    client: lockd.Client, other: lockd.Client
) -> None:
    async def main() -> None:
        report = client.lock("report", shared=True)
        async with other.lock("report"):
            first = asyncio.ensure_future(report.__aenter__())
            await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="again for each"):
                await asyncio.wait_for(report.__aenter__(), 10)
        (await first).check()
        await report.__aexit__(None, None, None)
        async with report:
            pass

    asyncio.run(main())


def test_a_release_that_is_cancelled_goes_on(client: lockd.Client, other: lockd.Client) -> None:
    async def main() -> None:
        lock = await client.lock("left")
        change = asyncio.ensure_future(lock.aset_metadata("done"))
        release = asyncio.ensure_future(lock.arelease())
        await asyncio.sleep(0)
        release.cancel()
        await change
        await (await other.lock("left", wait=30)).arelease()
        assert not lock.lost.is_set()

    asyncio.run(main())


def test_a_release_needs_no_task_that_it_keeps_from_running(client: lockd.Client) -> None:
    async def main() -> None:
        lock = await client.lock("blocking")
        change = asyncio.ensure_future(lock.aset_metadata("done"))
        await asyncio.sleep(0)
        lock.release()
        assert await change > 0

    asyncio.run(main())


def test_a_client_can_be_connected_and_closed_by_a_task(client: lockd.Client, cell: Cell) -> None:
    async def main() -> None:
        async with lockd.Client(cell.config) as own:
            lock = await own.lock("own")
            assert await lock.aset_metadata("busy") > 0
        with pytest.raises(lockd.LockLost, match="closed"):
            lock.check()
        await (await client.lock("own", wait=0)).arelease()

    asyncio.run(main())
