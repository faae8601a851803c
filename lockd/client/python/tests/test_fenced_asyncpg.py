"""The transaction of `lock.fenced` in asyncpg, and its outcomes."""

import asyncio
import pickle
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import asyncpg
import libraries
import psycopg
import pytest
from libraries import ORDERS, conninfo, written
from orders import insert, order, server  # noqa: F401
from relay import Proxy, breaking, proxy  # noqa: F401

import lockd
from lockd import Outcome

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from conftest import Cell
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

pytestmark = pytest.mark.lowest_versions

# No guard rule stops this write, so only the client can.
UNGUARDED = "insert into unguarded_entries values (-{})"


@pytest.fixture
def library(server: Server) -> Any:
    return libraries.Asyncpg(server.port)


@asynccontextmanager
async def connected(port: int) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(conninfo(port))
    try:
        yield connection
    finally:
        connection.terminate()


def has_unguarded_row(server: Server, order: int) -> bool:
    with psycopg.connect(conninfo(server.port)) as connection:
        return bool(
            connection.execute(f"select from unguarded_entries where id = -{order}").rowcount
        )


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


def test_a_connection_is_fenced_only_in_its_block(
    client: lockd.Client, server: Server, order: int
) -> None:
    async def main() -> None:
        async with connected(server.port) as connection, client.lock(f"orders/{order}") as lock:
            async with lock.fenced(connection) as db:
                await db.execute(insert(order, 1))
                async with client.lock(f"job/{order}") as job, job.fenced(connection):
                    await connection.execute(insert(order, 2))
                assert written(server, order) == []
                prepared = await db.prepare(UNGUARDED.format(order))
                assert [it[0] async for it in db.cursor("select 7")] == [7]
                assert (await (await db.cursor("select 8")).fetchrow())[0] == 8
            assert (lock.fenced_transactions, job.fenced_transactions) == (1, 1)
            for late in (prepared.fetch, lambda: db.execute(UNGUARDED.format(order))):
                with pytest.raises(RuntimeError, match="has ended"):
                    await late()
            with pytest.raises(asyncpg.PostgresError, match="needs a ticket"):
                await connection.execute(insert(order, 0))

    asyncio.run(main())
    assert (written(server, order), has_unguarded_row(server, order)) == ([1, 2], False)


def test_a_transaction_of_the_caller_is_refused(client: lockd.Client, server: Server) -> None:
    async def main() -> None:
        async with connected(server.port) as connection, client.lock("orders/42") as lock:
            async with connection.transaction():
                with pytest.raises(lockd.InvalidArgument, match="in place of that block"):
                    await lock.fenced(connection).__aenter__()
                assert await connection.fetchval("select 1") == 1

    asyncio.run(main())


def test_an_unrelated_task_cannot_join_through_a_shared_connection(
    client: lockd.Client, server: Server
) -> None:
    async def main() -> None:
        async with connected(server.port) as connection, client.lock("orders/42") as lock:
            unrelated = asyncio.ensure_future(lock.fenced(connection).__aenter__())
            async with lock.fenced(connection):
                with pytest.raises(RuntimeError, match="another task"):
                    await unrelated

    asyncio.run(main())


@pytest.mark.parametrize("is_awaited", [True, False])
def test_inner_blocks_cannot_overlap_or_outlive_the_outer_one(
    client: lockd.Client, server: Server, library: Any, order: int, is_awaited: bool
) -> None:
    async def scenario() -> None:
        is_inside, may_leave = asyncio.Event(), asyncio.Event()

        async def inner() -> None:
            async with lock.fenced(db) as own:
                await own.execute(insert(order))
                is_inside.set()
                await may_leave.wait()

        async with library.lock(client, order) as lock:
            with nullcontext() if is_awaited else outlived:
                async with library.fenced(lock) as db:
                    task = asyncio.ensure_future(inner())
                    await is_inside.wait()
                    with pytest.raises(RuntimeError, match="one block at a time"):
                        await lock.fenced(db).__aenter__()
                    if is_awaited:
                        may_leave.set()
                        await task
            may_leave.set()
            with nullcontext() if is_awaited else outlived:
                await task
        assert client.who(lock.name) is None

    outlived = pytest.raises(lockd.DefiniteError, match="before its inner block")
    library.run(scenario())
    assert written(server, order) == ([1] if is_awaited else [])


@pytest.fixture
def serializable(server: Server) -> Iterator[None]:
    address = f"postgresql://postgres@127.0.0.1:{server.direct}"
    with psycopg.connect(address, autocommit=True) as administrator:
        administrator.execute("alter role app set default_transaction_isolation = serializable")
        yield
        administrator.execute("alter role app reset default_transaction_isolation")


@pytest.mark.usefixtures("serializable")
def test_two_locks_precede_the_snapshot(
    client: lockd.Client, server: Server, library: Any, order: int
) -> None:
    async def scenario() -> None:
        async with library.lock(client, order) as one, library.lock(client, next(ORDERS)) as two:
            async with library.fenced(one) as handle, library.fenced(two, handle) as both:
                assert await both.fetchval("show transaction_isolation") == "serializable"
                await both.execute(insert(order))

    library.run(scenario())
    assert written(server, order) == [1]


@pytest.mark.parametrize("way", ["execute", "fetch", "prepare"])
@pytest.mark.parametrize("ending", ["commit", "/* mine */ COMMIT AND CHAIN", "rollback and chain"])
def test_no_statement_follows_the_blocks_own_end(  # noqa: PLR0913, PLR0917
    client: lockd.Client, server: Server, library: Any, order: int, ending: str, way: str
) -> None:
    async def scenario() -> None:
        with pytest.raises(lockd.UnknownError, match="ended from inside"):
            async with library.lock(client, order) as lock, library.fenced(lock) as db:
                sent = await getattr(db, way)(ending)
                if way == "prepare":
                    await db.execute("select 1")
                    await sent.fetch()
                with pytest.raises(lockd.UnknownError, match="ended from inside"):
                    await db.execute(UNGUARDED.format(order))

    library.run(scenario())
    assert not has_unguarded_row(server, order)


def test_a_text_that_continues_after_its_commit_is_not_sent(
    client: lockd.Client, server: Server, library: Any, order: int
) -> None:
    async def scenario() -> None:
        async with library.lock(client, order) as lock, library.fenced(lock) as db:
            with pytest.raises(lockd.InvalidArgument, match="continues after a COMMIT"):
                await db.execute(f"commit; {UNGUARDED.format(order)}")
            await db.execute(f"select 'commit; '; savepoint s; rollback to s; {insert(order)}")

    library.run(scenario())
    assert (written(server, order), has_unguarded_row(server, order)) == ([1], False)


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("then", ["select 1 / 0", "select 'farewell'"])
def test_a_commit_on_the_bare_connection_is_not_reported_as_rolled_back(
    client: lockd.Client, proxy: Proxy, order: int, then: str, commits: bool
) -> None:
    async def main() -> None:
        async with connected(proxy.port) as connection, client.lock(f"orders/{order}") as lock:
            with pytest.raises(lockd.Error) as caught:
                async with lock.fenced(connection):
                    await connection.execute(insert(order))
                    if commits:
                        await connection.execute("commit and chain")
                    if "farewell" in then:
                        proxy.end_at("FAREWELL")
                    with suppress(asyncpg.PostgresError, asyncpg.InterfaceError):
                        await connection.execute(then)
        assert caught.value.outcome is (Outcome.UNKNOWN if commits else Outcome.ROLLED_BACK)

    asyncio.run(main())
    assert written(proxy.upstream, order) == ([1] if commits else [])


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_commit_without_an_answer_is_unknown(
    cell: Cell, client: lockd.Client, proxy: Proxy, order: int, is_lost: bool
) -> None:
    library = libraries.Asyncpg(proxy.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost if is_lost else lockd.UnknownError) as caught:
            async with library.lock(client, order) as lock, library.fenced(lock) as db:
                await db.execute(insert(order))
                proxy.end_at("COMMIT", breaking(cell, lock) if is_lost else lambda: None)
        assert caught.value.outcome is Outcome.UNKNOWN
        assert pickle.loads(pickle.dumps(caught.value)).outcome is Outcome.UNKNOWN

    library.run(scenario())


def test_a_refused_commit_passes_unchanged(client: lockd.Client, server: Server) -> None:
    async def main() -> None:
        async with connected(server.port) as connection, client.lock("orders/42") as lock:
            with pytest.raises(asyncpg.UniqueViolationError) as caught:
                async with lock.fenced(connection) as db:
                    await db.execute("create temp table twice (n int unique initially deferred)")
                    await db.execute("insert into twice values (1), (1)")
            assert not isinstance(caught.value, lockd.Error)
            async with lock.fenced(connection) as db:
                assert await db.fetchval("select 1") == 1

    asyncio.run(main())


@pytest.mark.parametrize("word", ["FENCE.TICKET", "INSERT"])
def test_two_errors_for_a_statement_raise_lock_lost(
    cell: Cell, client: lockd.Client, proxy: Proxy, order: int, word: str
) -> None:
    library = libraries.Asyncpg(proxy.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has ended the session") as caught:
            async with library.lock(client, order) as lock:
                proxy.end_at(word, breaking(cell, lock))
                async with library.fenced(lock) as db:
                    await db.execute(insert(order))
        assert caught.value.outcome is Outcome.ROLLED_BACK

    library.run(scenario())
    assert written(proxy.upstream, order) == []


def test_two_errors_for_a_rollback_keep_the_blocks_exception(
    client: lockd.Client, proxy: Proxy, order: int
) -> None:
    library = libraries.Asyncpg(proxy.port)

    async def scenario() -> None:
        with pytest.raises(KeyError):
            async with library.lock(client, order) as lock, library.fenced(lock) as db:
                await db.execute(insert(order))
                proxy.end_at("ROLLBACK")
                raise KeyError

    library.run(scenario())
    assert written(proxy.upstream, order) == []


def test_an_outcome_covers_the_blocks_that_the_error_has_left(
    lockd_cell: Any, server: Server, order: int
) -> None:
    client, library, seen = lockd_cell.client(), libraries.Asyncpg(server.direct), []

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="stays committed") as caught:
            async with client.lock("job") as lock:
                async with library.fenced(lock):
                    pass
                try:
                    async with library.fenced(lock) as db:
                        await db.execute(UNGUARDED.format(order))
                        lockd_cell.lose("job")
                except lockd.LockLost as lost:
                    seen.append(lost.outcome)
                    raise
        assert [*seen, caught.value.outcome] == [Outcome.ROLLED_BACK, Outcome.COMMITTED]

    library.run(scenario())
    assert not has_unguarded_row(server, order)
