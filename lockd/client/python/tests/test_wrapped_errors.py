"""The errors of wrapped pools after a loss, and the objects that `fenced` leaves to those pools."""

import pickle
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest
import sqlalchemy
import wrapped_libraries as wrapped
from contract import is_database_error
from libraries import PATIENCE, unaware, written
from orders import insert, order  # noqa: F401
from relay import Proxy, breaking, proxy  # noqa: F401
from test_contract import server  # noqa: F401
from test_wrapped import everywhere, on_postgres, send
from tracers import assert_has_no_ticket

import lockd
from lockd import Outcome

if TYPE_CHECKING:
    from conftest import Cell
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811


@everywhere
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_fenced_refuses_the_library_and_names_its_ways(
    client: lockd.Client, server: Server, order: int, kind: Any, is_wrapped: bool
) -> None:
    library = kind(server.port, is_wrapped=is_wrapped)

    async def scenario() -> None:
        async with library.lock(client, order) as lock, library.ordinary() as handle:
            targets = [handle, getattr(library, "pool", object())]
            if is_wrapped and kind is wrapped.SqlAlchemyAsyncpg:
                pooled = await (await handle.connection()).get_raw_connection()
                targets.append(pooled.driver_connection)
            for target in targets:
                with pytest.raises(TypeError, match=r"lockd\.fence\(engine\).*lock\.login"):
                    lock.fenced(target)

    library.run(scenario())


@on_postgres
def test_two_errors_for_a_statement_leave_the_block_as_both_errors(
    cell: Cell, client: lockd.Client, proxy: Proxy, order: int, kind: Any
) -> None:
    library = kind(proxy.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has ended the session") as caught:
            async with library.lock(client, order) as lock:
                proxy.end_at("INSERT", breaking(cell, lock))
                await send(library, library.ordinary, insert(order))
        assert isinstance(caught.value, type(caught.value.__cause__))
        assert isinstance(pickle.loads(pickle.dumps(caught.value)), lockd.LockLost)

    library.run(scenario())
    assert written(proxy.upstream, order) == []


@on_postgres
def test_two_errors_under_a_held_lock_are_not_a_loss(
    client: lockd.Client, proxy: Proxy, order: int, kind: Any
) -> None:
    library = kind(proxy.port)

    async def scenario() -> None:
        with pytest.raises(Exception, match=r"(?i)session has ended|connection") as caught:
            async with library.lock(client, order):
                proxy.end_at("INSERT")
                await send(library, library.ordinary, insert(order))
        assert not isinstance(caught.value, lockd.LockLost)

    library.run(scenario())


@everywhere
@pytest.mark.parametrize("loss", ["broken", "taken over", "not noticed"])
def test_a_loss_stops_the_enclosing_commit(  # noqa: PLR0913, PLR0917
    cell: Cell, client: lockd.Client, server: Server, order: int, kind: Any, loss: str
) -> None:
    library, is_noticed = kind(server.port), loss != "not noticed"
    # asyncpg has already seen its connection closed, and so refuses the commit by itself.
    is_closed = kind is wrapped.SqlAlchemyAsyncpg and loss == "taken over"

    async def scenario() -> None:
        # Outside the lock's block, the fence's refusal is the driver's own error.
        with (
            pytest.raises(lockd.LockLost if is_noticed and not is_closed else Exception) as caught,
            ExitStack() as stack,
        ):
            async with library.ordinary() as handle:
                async with library.lock(client, order) as lock:
                    await library.execute(handle, insert(order, 1))
                if loss == "broken":
                    cell.break_lock(lock.name, "--now")
                else:
                    await library.call(wrapped.succeed, cell, other, server, lock.name)
                assert lock.lost.wait(PATIENCE)
                if not is_noticed:
                    stack.enter_context(unaware())
        assert is_database_error(caught.value)

    with lockd.connect(cell.config, ttl=60) as other:
        library.run(scenario())
    assert written(server, order) == []


@everywhere
def test_a_refusal_does_not_quote_the_ticket(
    cell: Cell, client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="stale ticket") as caught, unaware():
            async with library.lock(client, order) as lock:
                wrapped.succeed(cell, client, server, lock.name)
                await send(library, library.ordinary, insert(order))
        assert_has_no_ticket(caught.value, lock)

    library.run(scenario())


def test_a_failed_acquisition_after_a_commit_is_not_rolled_back(lockd_cell: Any) -> None:
    client, engine = lockd_cell.client(), lockd.fence(sqlalchemy.create_engine("sqlite://"))
    with lockd_cell.client().lock("busy"), pytest.raises(lockd.NotAvailable) as caught:
        with client.lock("job"):
            with engine.begin() as db:
                db.exec_driver_sql("create table jobs (id)")
                db.exec_driver_sql("delete from jobs")
            with client.lock("busy", wait=0):
                pass
    engine.dispose()
    assert caught.value.outcome is Outcome.COMMITTED


def test_work_under_a_ticket_that_the_program_has_read_is_unknown(lockd_cell: Any) -> None:
    with pytest.raises(lockd.LockLost) as caught, lockd_cell.client().lock("job") as lock:
        assert lock.ticket
        lockd_cell.lose("job")
    assert str(caught.value).startswith("lock job: ")
    assert caught.value.outcome is Outcome.UNKNOWN
