"""The client that `lock.fenced` yields for Redis."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest
import redis
import redis.asyncio
from libraries import ORDERS, written

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from databases import Server

    import lockd


@pytest.fixture(params=["redis", "hosted_redis"])
def server(request: pytest.FixtureRequest, servers: Callable[[str], Server]) -> Server:
    return servers(request.param)


@pytest.fixture
def shared(server: Server) -> Iterator[redis.Redis]:
    with redis.Redis(port=server.port) as shared:
        yield shared


@pytest.mark.lowest_versions
def test_only_the_bound_client_has_the_ticket(
    client: lockd.Client, server: Server, shared: redis.Redis
) -> None:
    order = next(ORDERS)
    key = f"order:{order}"
    with client.lock(f"orders/{order}") as lock, lock.fenced(shared) as bound:
        bound.pipeline().rpush(key, 1).execute()
        with bound.pipeline() as watching:
            watching.watch(key)
            length = bound.llen(key)
            watching.multi()
            watching.rpush(key, length + 1).execute()
        bound.register_script("return redis.call('RPUSH', KEYS[1], 3)")([key])
        with pytest.raises(redis.ResponseError, match="FN002"):
            shared.rpush(key, 0)
    with pytest.raises(RuntimeError, match="has ended"):
        bound.rpush(key, 0)
    assert written(server, order) == [1, 2, 3]


@pytest.mark.lowest_versions
def test_a_reconnect_presents_the_ticket_again(client: lockd.Client, shared: redis.Redis) -> None:
    with client.lock("orders/42") as lock, lock.fenced(shared) as bound:
        before = bound.client_id()
        shared.connection_pool.disconnect()
        assert bound.set("order:42", "shipped")
        assert bound.client_id() != before


def test_an_inner_lock_is_released_at_once(client: lockd.Client, shared: redis.Redis) -> None:
    with client.lock("orders/all") as outer, outer.fenced(shared) as bound:
        # Use more locks than the 16 tickets that a connection can carry.
        for order in range(20):
            with client.lock(f"orders/{order}") as inner, inner.fenced(shared) as same:
                assert same is bound
            assert client.who(inner.name) is None
        assert bound.set("order:all", "shipped")


@pytest.mark.lowest_versions
def test_tasks_can_share_the_bound_client(client: lockd.Client, server: Server) -> None:
    order = next(ORDERS)

    async def main() -> None:
        async with redis.asyncio.Redis(port=server.port) as shared:
            async with client.lock(f"orders/{order}") as lock, lock.fenced(shared) as bound:
                lengths = await asyncio.gather(
                    *(bound.rpush(f"order:{order}", 1) for _ in range(9))
                )
                assert sorted(lengths) == list(range(1, 10))
                assert await bound.pipeline().rpush(f"order:{order}", 1).execute() == [10]

    asyncio.run(main())
