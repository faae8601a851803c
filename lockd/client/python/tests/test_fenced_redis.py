"""The client that `lock.fenced` yields for Redis."""

import asyncio
import gc
import threading
import weakref
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

import pytest
import redis
import redis.asyncio
import redis.sentinel
from libraries import ORDERS, PATIENCE, unaware, written
from orders import order  # noqa: F401
from redis.backoff import NoBackoff
from redis.retry import Retry
from relay import Proxy, breaking
from test_fenced import take_over
from test_processes import in_child

import lockd
from lockd import Outcome
from lockd._fenced import redis_connections

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from conftest import Cell
    from databases import Server

# The fixture above is a parameter of the tests below.
# ruff: noqa: F811

pytestmark = pytest.mark.lowest_versions


@pytest.fixture(params=["redis", "hosted_redis"])
def server(request: pytest.FixtureRequest, servers: Callable[[str], Server]) -> Server:
    return servers(request.param)


@pytest.fixture
def shared(server: Server) -> Iterator[redis.Redis]:
    with redis.Redis(port=server.port) as shared:
        yield shared


def idle_connections(store: Any) -> list[Any]:
    return list(redis_connections._OF_POOLS[store.connection_pool]._idle)  # noqa: SLF001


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


@pytest.mark.parametrize("way", ["command", "pipeline", "transaction"])
def test_a_block_neither_reconnects_nor_repeats_a_command(
    client: lockd.Client, server: Server, order: int, way: str
) -> None:
    key, errors = f"order:{order}", [redis.ConnectionError, redis.InvalidResponse]
    eager = {"retry": Retry(NoBackoff(), 3), "retry_on_error": errors, "health_check_interval": 1}
    with Proxy(server) as proxy, client.lock(f"orders/{order}") as lock:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        with pytest.raises(redis.ConnectionError, match="never reconnects") as caught:
            with lock.fenced(redis.Redis(port=proxy.port, **eager)) as bound:
                proxy.end_at("RPUSH")
                with pytest.raises(redis.RedisError):
                    if way == "transaction":
                        bound.transaction(lambda it: it.rpush(key, 1), key)
                    elif way == "pipeline":
                        bound.pipeline().rpush(key, 1).execute()
                    else:
                        bound.rpush(key, 1)
                bound.rpush(key, 2)
        proxy.shutdown()
    sent = b"".join(proxy.flights)
    assert (sent.count(b"FENCE"), sent.count(b"RPUSH"), written(server, order)) == (1, 1, [])
    assert caught.value.outcome is Outcome.UNKNOWN


def test_a_private_connection_is_reused_without_its_ticket(
    client: lockd.Client, shared: redis.Redis
) -> None:
    with client.lock("orders/42") as lock:
        with lock.fenced(shared) as bound:
            private = bound.client_id()
        assert shared.client_id() != private
        with lock.fenced(shared) as bound:
            assert bound.client_id() == private
        (idle,) = idle_connections(shared)
        idle.send_command("SET", "order:42", "unfenced")
        with pytest.raises(redis.ResponseError, match="FN002"):
            idle.read_response()


def test_a_closed_idle_connection_is_replaced(client: lockd.Client, shared: redis.Redis) -> None:
    with client.lock("orders/42") as lock:
        with lock.fenced(shared) as bound:
            before = bound.client_id()
        (idle,) = idle_connections(shared)
        idle.send_command("QUIT")
        idle.read_response()
        # The gateway closes the connection only after that reply, so wait for its end.
        with pytest.raises(redis.ConnectionError, match="closed by server"):
            idle.read_response(disconnect_on_error=False)
        with lock.fenced(shared) as bound:
            assert bound.set("order:42", "shipped")
            assert bound.client_id() != before


def test_idle_connections_are_bounded_and_go_with_their_pool(
    client: lockd.Client, server: Server
) -> None:
    store = redis.Redis(port=server.port)
    with client.lock("orders/42") as lock, ExitStack() as blocks:
        for _ in range(redis_connections.IDLE_MAX + 1):
            blocks.enter_context(lock.fenced(redis.Redis(connection_pool=store.connection_pool)))
    kept = weakref.WeakSet(idle_connections(store))
    assert len(kept) == redis_connections.IDLE_MAX
    del store
    gc.collect()
    gc.collect()
    assert not kept


@pytest.mark.parametrize("end", ["pool", "loop"])
def test_idle_connections_of_asyncio_are_closed(
    client: lockd.Client, server: Server, end: str
) -> None:
    stores, kept = [], []

    async def main() -> None:
        stores.append(redis.asyncio.Redis(port=server.port))
        async with client.lock("orders/42") as lock, lock.fenced(stores[0]):
            pass
        kept.extend(idle_connections(stores[0]))
        assert kept[0].is_connected
        if end == "pool":
            stores.clear()
            gc.collect()
            # The loop needs a few iterations to run the finalizer's task.
            for _ in range(10):
                await asyncio.sleep(0)
            assert not kept[0].is_connected

    asyncio.run(main())
    assert not kept[0].is_connected


def test_a_forked_process_has_connections_of_its_own(
    client: lockd.Client, shared: redis.Redis
) -> None:
    def child() -> None:
        with pytest.raises(RuntimeError, match="another process"):
            bound.ping()
        with client.lock("orders/43") as own, own.fenced(shared.connection_pool) as fenced:
            assert fenced.client_id() not in used

    with client.lock("orders/42") as lock, lock.fenced(shared) as bound:
        with lock.fenced(bound) as inner:
            used = [bound.client_id(), inner.client_id()]
        in_child(child)
        with lock.fenced(bound) as inner:
            assert [bound.client_id(), inner.client_id()] == used


def test_a_client_of_sentinel_is_fenced(client: lockd.Client, server: Server, order: int) -> None:
    class Sentinel(redis.sentinel.Sentinel):
        def discover_master(self, _: str) -> tuple[str, int]:
            return "127.0.0.1", server.port

    # Nothing listens on port 0, so only the discovered address can work.
    store = Sentinel([]).master_for("shop", host="127.0.0.1", port=0)
    with client.lock(f"orders/{order}") as lock:
        for token in (1, 2):
            with lock.fenced(store) as bound:
                bound.rpush(f"order:{order}", token)
    assert written(server, order) == [1, 2]


@pytest.mark.parametrize("is_single", [False, True])
def test_the_client_keeps_its_class_and_settings(
    client: lockd.Client, server: Server, is_single: bool
) -> None:
    class Orders(redis.Redis):
        def ship(self) -> object:
            self.set("order:42", "shipped")
            return self.get("order:42")

    store = Orders(port=server.port, decode_responses=True, single_connection_client=is_single)
    with store, client.lock("orders/42") as lock:
        with lock.fenced(store) as bound:
            assert bound.ship() == "shipped"
        with pytest.raises(redis.ResponseError, match="FN002"):
            store.ship()


def test_a_wait_for_a_connection_of_the_block_is_limited(
    client: lockd.Client, shared: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lockd._fenced.redis.CONNECTIONS_MAX", 1)
    monkeypatch.setattr("lockd._fenced.redis.WAIT_SECONDS_MAX", 0.01)
    with client.lock("orders/42") as lock, lock.fenced(shared) as bound:
        with bound.pipeline() as watching:
            watching.watch("order:42")
            with pytest.raises(redis.ConnectionError, match="stay in use"):
                bound.ping()
        assert bound.ping()


def test_an_inner_lock_is_released_at_once(client: lockd.Client, shared: redis.Redis) -> None:
    with client.lock("orders/all") as outer, outer.fenced(shared) as bound:
        # Use more locks than the 16 tickets that a connection can carry.
        for number in range(20):
            with client.lock(f"orders/{number}") as inner, inner.fenced(bound) as both:
                assert both.set("order:all", number)
            assert client.who(inner.name) is None
        assert bound.set("order:all", "shipped")


def test_tasks_can_share_the_bound_client(client: lockd.Client, server: Server) -> None:
    order = next(ORDERS)

    async def main() -> None:
        async with redis.asyncio.Redis(port=server.port) as shared:
            async with client.lock(f"orders/{order}") as lock, lock.fenced(shared) as bound:
                lengths = await asyncio.gather(
                    *(bound.rpush(f"order:{order}", 1) for _ in range(99))
                )
                assert sorted(lengths) == list(range(1, 100))
                assert await bound.pipeline().rpush(f"order:{order}", 1).execute() == [100]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("commands", "outcome"),
    [(0, Outcome.ROLLED_BACK), (1, Outcome.COMMITTED), (2, Outcome.UNKNOWN)],
)
def test_redis_commands_are_never_reported_as_rolled_back(
    cell: Cell, client: lockd.Client, server: Server, commands: int, outcome: Outcome
) -> None:
    order = next(ORDERS)
    with redis.Redis(port=server.port) as shared, pytest.raises(lockd.LockLost) as caught:
        with client.lock(f"orders/{order}") as lock, lock.fenced(shared) as bound:
            if commands:
                bound.rpush(f"order:{order}", 1)
            breaking(cell, lock)()
            if commands > 1:
                lock.check()
    assert caught.value.outcome is outcome


def test_a_redis_pipeline_that_outlives_its_block_has_no_ticket(
    client: lockd.Client, server: Server, order: int
) -> None:
    key = f"order:{order}"
    with redis.Redis(port=server.port) as shared, client.lock(f"orders/{order}") as lock:
        with lock.fenced(shared) as bound:
            late = bound.pipeline()
            late.watch(key)
        with lock.fenced(shared), late, pytest.raises(redis.RedisError):
            late.rpush(key, 1)
    assert written(server, order) == []


def test_a_redis_subscription_leaves_the_block_its_connection(
    client: lockd.Client, server: Server, order: int
) -> None:
    with redis.Redis(port=server.port) as shared, client.lock(f"orders/{order}") as lock:
        with lock.fenced(shared) as bound, bound.pubsub() as news:
            news.subscribe("news")
            assert bound.rpush(f"order:{order}", 1) == 1
            assert news.get_message(timeout=PATIENCE)["type"] == "subscribe"


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_refusal_that_a_pipeline_hides_fails_the_block(
    cell: Cell, client: lockd.Client, server: Server, shared: redis.Redis, is_atomic: bool
) -> None:
    order = next(ORDERS)
    with pytest.raises(lockd.LockLost, match="stale ticket") as caught:
        with client.lock(f"orders/{order}") as lock, unaware(), lock.fenced(shared) as bound:
            take_over(cell, client, server, order)
            with suppress(redis.RedisError):
                bound.pipeline(is_atomic).rpush(f"order:{order}", 1).execute(raise_on_error=False)
    assert (caught.value.outcome, written(server, order)) == (Outcome.UNKNOWN, [2])
