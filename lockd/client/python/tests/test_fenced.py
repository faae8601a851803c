"""The behaviour of `lock.fenced` that is the same for all libraries."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import libraries
import pytest
from libraries import ORDERS, POOL_SIZE, written

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

SQL = [kind for kind in libraries.ALL if kind.kind != "redis"]
POSTGRES = [kind for kind in libraries.ALL if kind.kind == "postgres"]
ASYNC = [kind for kind in libraries.ALL if issubclass(kind, libraries.Async)]


@pytest.fixture(params=libraries.ALL)
def kind(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def server(servers: Callable[[str], Server], kind: Any) -> Server:
    return servers(kind.kind)


@pytest.fixture
def library(server: Server, kind: Any) -> Any:
    return kind(server.port)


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


@pytest.mark.parametrize("kind", ASYNC)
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
    successor = {
        "postgres": libraries.Psycopg2,
        "mariadb": libraries.PyMySql,
        "redis": libraries.Redis,
    }[server.kind](server.port)

    async def take_over() -> None:
        cell.break_lock(f"orders/{order}", "--now")
        async with successor.lock(client, order) as lock, successor.fenced(lock) as handle:
            await successor.execute(handle, successor.insert(order, 2))

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has") as caught:
            async with library.lock(client, order) as lock, library.fenced(lock) as handle:
                if has_written:
                    await library.execute(handle, library.insert(order, 1))
                await library.call(successor.run, take_over())
                await library.execute(handle, library.insert(order, 3))
        assert not isinstance(caught.value.__cause__, (lockd.Error, type(None)))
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


def test_a_nested_lock_adds_its_ticket(
    cell: Cell, client: lockd.Client, server: Server, library: Any
) -> None:
    first, second = next(ORDERS), next(ORDERS)
    successor = type(library)(server.port)

    async def take_over() -> None:
        cell.break_lock(f"orders/{first}", "--now")
        async with successor.lock(client, first) as lock, successor.fenced(lock):
            pass

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has"):
            async with library.lock(client, first) as outer, library.fenced(outer) as handle:
                async with library.lock(client, second) as inner:
                    async with library.fenced(inner, handle) as same:
                        assert same is handle
                        await library.call(successor.run, take_over())
                        await library.execute(handle, library.insert(first, 1))

    library.run(scenario())
    assert written(server, first) == []


@pytest.mark.parametrize("kind", [it for it in SQL if it is not libraries.SqlAlchemyMariaDb])
def test_a_nested_lock_is_kept_until_the_commit(
    client: lockd.Client, server: Server, library: Any
) -> None:
    first, second, third = next(ORDERS), next(ORDERS), next(ORDERS)

    async def scenario() -> None:
        async with library.lock(client, first) as outer, library.fenced(outer) as handle:
            async with library.lock(client, second) as inner, library.fenced(inner, handle):
                await library.execute(handle, library.insert(second, 2))
            assert client.who(inner.name) is not None
            with pytest.raises(lockd.Deadlock, match="enclosing transaction"):
                async with library.lock(client, second):
                    pass
            with pytest.raises(KeyError):
                async with library.lock(client, third) as failing, library.fenced(failing, handle):
                    await library.execute(handle, library.insert(third, 3))
                    raise KeyError
            await library.execute(handle, library.insert(first, 1))
        assert client.who(inner.name) is client.who(failing.name) is None

    library.run(scenario())
    assert [written(server, order) for order in (first, second, third)] == [[1], [2], []]


@pytest.mark.parametrize("kind", POSTGRES)
def test_an_ignored_error_is_reported(client: lockd.Client, server: Server, library: Any) -> None:
    order = next(ORDERS)
    aborted = pytest.raises(lockd.DefiniteError, match="ignored the error")

    async def ignore_an_error(lock: lockd.Lock, outer: object = None) -> None:
        with aborted:
            async with library.fenced(lock, outer) as handle:
                await library.execute(handle, library.insert(order, 1))
                with pytest.raises(Exception, match="division by zero"):
                    await library.execute(handle, "select 1 / 0")

    async def scenario() -> None:
        async with library.lock(client, order) as lock:
            await ignore_an_error(lock)
            async with library.fenced(lock) as handle:
                await ignore_an_error(lock, handle)
                await library.execute(handle, library.insert(order, 2))

    library.run(scenario())
    assert written(server, order) == [2]


@pytest.mark.parametrize("kind", [it for it in ASYNC if it in SQL])
def test_a_child_task_joins_only_by_the_handle(
    client: lockd.Client, server: Server, library: Any
) -> None:
    order = next(ORDERS)

    async def write(lock: lockd.Lock, token: int, outer: object = None) -> None:
        async with library.fenced(lock, outer) as handle:
            await library.execute(handle, library.insert(order, token))

    async def write_later(lock: lockd.Lock, has_ended: asyncio.Event) -> None:
        await has_ended.wait()
        await write(lock, 3)

    async def scenario() -> None:
        has_ended = asyncio.Event()
        async with library.lock(client, order) as lock:
            with pytest.raises(KeyError):
                async with library.fenced(lock) as handle:
                    await asyncio.create_task(write(lock, 1))
                    await asyncio.create_task(write(lock, 2, handle))
                    background = asyncio.create_task(write_later(lock, has_ended))
                    raise KeyError
            has_ended.set()
            await background

    library.run(scenario())
    assert written(server, order) == [1, 3]
