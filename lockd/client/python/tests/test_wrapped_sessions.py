"""The statements that need autocommit, and the end of a connection's session after a loss."""

from contextlib import ExitStack, closing, nullcontext
from typing import TYPE_CHECKING, Any

import libraries
import psycopg
import pytest
import wrapped_libraries as wrapped
from libraries import ORDERS, PATIENCE, unaware, written
from orders import insert, order  # noqa: F401
from test_contract import server  # noqa: F401
from test_wrapped import on_postgres, send

import lockd

if TYPE_CHECKING:
    from conftest import Cell
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811


def as_administrator(server: Server, statement: str) -> list[Any]:
    url = f"postgresql://postgres@127.0.0.1:{server.direct}"
    with closing(psycopg.connect(url, autocommit=True)) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


@pytest.fixture
def table(server: Server, order: int) -> str:
    name = f"migrated{order}"
    schema = f"create schema {name} authorization app; create table {name}.t (n int)"
    as_administrator(server, f"{schema}; alter table {name}.t owner to app")
    return f"{name}.t"


def indexes(server: Server, table: str) -> list[Any]:
    query = f"select indisvalid from pg_index where indrelid = '{table}'::regclass"
    return as_administrator(server, query)


@on_postgres
@pytest.mark.lowest_versions
def test_maintenance_is_refused_under_a_lock_and_runs_without_locks(
    client: lockd.Client, server: Server, order: int, table: str, kind: Any
) -> None:
    library = kind(server.port)
    statements = [f"create index concurrently on {table} (n)", f"vacuum {table}"]

    async def scenario() -> None:
        async with library.lock(client, order) as lock:
            for statement in statements:
                with pytest.raises(lockd.InvalidArgument, match=r"autocommit(?s:.*)lock\.login"):
                    await send(library, library.statement, statement)
            assert indexes(server, table) == []
            await lockd.without_locks(send)(library, library.statement, *statements)
            await send(library, library.statement, insert(order))
        assert client.who(lock.name) is None

    library.run(scenario())
    assert (indexes(server, table), written(server, order)) == ([(True,)], [1])


@pytest.mark.parametrize("kind", [wrapped.Psycopg, wrapped.PsycopgAsync])
def test_a_stream_under_a_lock_needs_a_transaction(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def stream(block: Any, statement: str) -> list[Any]:
        async with block() as handle:
            rows = handle.cursor().stream(statement)
            return list(rows) if kind is wrapped.Psycopg else [it async for it in rows]

    async def scenario() -> None:
        async with library.lock(client, order):
            with pytest.raises(lockd.InvalidArgument, match="outside a transaction"):
                await stream(library.statement, f"{insert(order, 0)} returning token")
            assert await stream(library.ordinary, f"{insert(order)} returning token") == [(1,)]
            assert await lockd.without_locks(stream)(library.statement, "select 2") == [(2,)]

    library.run(scenario())
    assert written(server, order) == [1]


@on_postgres
def test_a_text_that_ends_or_changes_its_transaction_is_refused(
    client: lockd.Client, server: Server, table: str, kind: Any
) -> None:
    library, write = kind(server.port), f"insert into {table} values (1)"
    level = "set transaction isolation level serializable"
    texts = [f"do $$ begin {write}; commit; end $$", f"do $$ begin {level}; {write}; end $$"]
    # asyncpg prepares each statement, so it takes no text with several.
    texts += [] if kind is wrapped.SqlAlchemyAsyncpg else [f"{level}; {write}", f"vacuum; {write}"]

    async def scenario() -> None:
        async with library.lock(client, next(ORDERS)), library.statement() as handle:
            for text in texts:
                with pytest.raises(lockd.InvalidArgument, match=r"lock\.login.*without_locks"):
                    await library.execute(handle, text)

    library.run(scenario())
    assert as_administrator(server, f"select from {table}") == []


@pytest.mark.parametrize("kind", [*wrapped.ALL, wrapped.DjangoPool])
@pytest.mark.parametrize("is_known", [True, False])
def test_a_connection_is_discarded_at_its_return_after_a_loss(  # noqa: PLR0913, PLR0917
    cell: Cell, client: lockd.Client, server: Server, monkeypatch: Any, kind: Any, is_known: bool
) -> None:
    monkeypatch.setattr(libraries, "POOL_SIZE", 1)
    library, order = kind(server.port), next(ORDERS)
    session = "select pg_backend_pid()" if server.kind == "postgres" else "select connection_id()"

    async def next_session() -> object:
        async with library.statement() as handle:
            return await library.value(handle, session)

    @lockd.without_locks
    async def scenario() -> None:
        first = await next_session()
        with pytest.raises(lockd.LockLost, match="released"):
            async with library.lock(client, order) as lock:
                lock.release()
                await next_session()
        assert await next_session() == first
        async with library.statement() as handle:
            with pytest.raises(lockd.LockLost), ExitStack() as stack:
                async with library.lock(client, order) as lock:
                    wrapped.succeed(cell, client, server, lock.name)
                    assert lock.lost.wait(PATIENCE)
                    stack.enter_context(nullcontext() if is_known else unaware())
                    await library.execute(handle, insert(order))
            # MariaDB's gateway closes the connection at a stale ticket.
            if is_known or server.kind == "postgres":
                assert await library.value(handle, session) == first
            elif kind is wrapped.DjangoMariaDb:
                assert await library.value(handle, session) != first
        second = await next_session()
        assert first != second == await next_session()

    library.run(scenario())
