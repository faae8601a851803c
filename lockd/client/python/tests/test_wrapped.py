"""Wrapped pools in each library. The guard on `writes` reveals a missing ticket."""

import contextvars
import json
import logging
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import libraries
import pytest
import wrapped_libraries as wrapped
from libraries import ORDERS, unaware, written
from orders import insert, order  # noqa: F401
from relay import Proxy, breaking, proxy  # noqa: F401
from test_contract import server  # noqa: F401
from tracers import tracing

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

everywhere = pytest.mark.parametrize("kind", wrapped.ALL)
on_postgres = pytest.mark.parametrize("kind", [it for it in wrapped.ALL if it.kind == "postgres"])
on_mariadb = pytest.mark.parametrize("kind", [it for it in wrapped.ALL if it.kind == "mariadb"])


async def send(library: Any, block: Any, *statements: str) -> None:
    async with block() as handle:
        for statement in statements:
            await library.execute(handle, statement)


@everywhere
@pytest.mark.lowest_versions
def test_two_holders_and_a_bystander_share_one_connection(
    client: lockd.Client, server: Server, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    monkeypatch.setattr(libraries, "POOL_SIZE", 1)
    library, orders = kind(server.port), [next(ORDERS), next(ORDERS)]
    blocks = [library.statement, library.ordinary] * 3

    async def holder(order: int) -> None:
        async with library.lock(client, order) as lock:
            for block in blocks:
                await send(library, block, insert(order))
        assert lock.fenced_transactions == len(blocks)

    @lockd.without_locks
    async def bystander() -> None:
        for block in blocks:
            with pytest.raises(Exception, match="needs a ticket"):
                await send(library, block, insert(orders[0], 0))

    library.run(*map(holder, orders), bystander())
    assert [written(server, order) for order in orders] == [[1] * len(blocks)] * 2


@everywhere
def test_nothing_extra_is_sent_without_an_exclusive_lock(
    client: lockd.Client, server: Server, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    async def scenario(library: Any) -> None:
        with client.lock("prices", shared=True):
            for _ in range(2):
                first = len(counting.flights)
                await send(library, library.statement, "select 1")
                await send(library, library.ordinary, "select 1")
        counts.append(len(counting.flights) - first)

    monkeypatch.setattr(libraries, "POOL_SIZE", 1)
    counts: list[int] = []
    with Proxy(server) as counting:
        threading.Thread(target=counting.serve_forever, args=[0.01], daemon=True).start()
        for library in (kind(counting.port), kind(counting.port, is_wrapped=False)):
            library.run(scenario(library))
        counting.shutdown()
    assert counts[0] == counts[1] > 0


@everywhere
@pytest.mark.lowest_versions
def test_a_lock_stays_with_the_transaction_that_it_has_joined(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library, tokens = kind(server.port), set()

    async def scenario() -> None:
        async with library.ordinary() as handle:
            await lockd.without_locks(library.execute)(handle, "select count(*) from orders")
            for _ in range(2):
                async with library.lock(client, order) as lock:
                    with suppress(KeyError):
                        async with library.savepoint(handle):
                            await library.execute(handle, insert(order, 0))
                            raise KeyError
                    await library.execute(handle, insert(order))
                tokens.add(lock.token)
                assert client.who(lock.name) is not None
        assert (client.who(lock.name), len(tokens)) == (None, 1)

    library.run(scenario())
    assert written(server, order) == [1, 1]


@everywhere
def test_a_rollback_to_before_the_lock_keeps_its_ticket(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        async with library.ordinary() as handle:
            await lockd.without_locks(library.execute)(handle, "savepoint early")
            async with library.lock(client, order):
                for statement in (insert(order, 0), "rollback to early", insert(order)):
                    await library.execute(handle, statement)

    library.run(scenario())
    assert written(server, order) == [1]


@everywhere
def test_the_level_is_kept_and_an_old_snapshot_is_refused(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library, level = kind(server.port), "set transaction isolation level repeatable read"

    async def scenario() -> None:
        async with library.lock(client, order):
            undone = ["savepoint s", insert(order, 0), "rollback to s"]
            await send(library, library.ordinary, level, *undone, insert(order))
        with pytest.raises(lockd.InvalidArgument, match=r"use READ COMMITTED.*snapshot"):
            async with library.ordinary() as handle:
                await library.execute(handle, level)
                await lockd.without_locks(library.execute)(handle, "select count(*) from orders")
                async with library.lock(client, order):
                    await library.execute(handle, insert(order, 0))

    library.run(scenario())
    assert written(server, order) == [1]


@everywhere
def test_transactions_in_plain_sql_are_fenced(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, order):
            chained = ["begin", insert(order, 1), "commit and chain", insert(order, 0), "rollback"]
            await send(library, library.statement, *chained, insert(order, 2))
            await send(library, library.ordinary, insert(order, 3), "commit", insert(order, 4))
            with pytest.raises(lockd.InvalidArgument, match="without_locks"):
                await send(library, library.ordinary, f"commit; {insert(order, 0)}")

    library.run(scenario())
    assert written(server, order) == [1, 2, 3, 4]


@on_mariadb
def test_no_ticket_is_left_for_the_next_statement(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)
    inert = ["select @@version", "set autocommit = 1", "savepoint s", "set @a = (1)", "nonsense"]

    async def scenario() -> None:
        async with library.lock(client, order), library.statement() as handle:
            for statement in [*inert, "select @a, now()"]:
                with suppress(Exception):
                    await library.execute(handle, statement)
                with lockd.without_locks(), pytest.raises(Exception, match="needs a ticket"):
                    await library.execute(handle, insert(order))

    library.run(scenario())


@on_mariadb
def test_the_work_after_an_implicit_commit_is_fenced(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, order):
            for ending in ("drop table if exists scratch.none", "call scratch.finish()"):
                for block in (library.statement, library.ordinary):
                    await send(
                        library, block, "begin", insert(order), ending, insert(order), "commit"
                    )

    library.run(scenario())
    assert written(server, order) == [1] * 8


@on_mariadb
def test_no_ticket_outlasts_ddl_that_no_commit_follows(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, order), library.statement() as handle:
            for statement in ("begin", insert(order), "drop table if exists scratch.none"):
                await library.execute(handle, statement)
            with lockd.without_locks(), pytest.raises(Exception, match="needs a ticket"):
                await library.execute(handle, insert(order))

    library.run(scenario())
    assert written(server, order) == [1]


@everywhere
def test_a_connection_without_a_gateway_writes_nothing(
    client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.direct)

    async def scenario() -> None:
        for block in (library.statement, library.ordinary):
            async with block() as handle, library.lock(client, order):
                for _ in range(2):
                    with pytest.raises(lockd.NoGateway, match="read from the primary"):
                        await library.execute(handle, insert(order))

    # The commit follows the lock's block.
    library.run(lockd.without_locks(scenario)())


@everywhere
def test_a_lent_lock_is_presented_with_the_bound_locks(
    cell: Cell, client: lockd.Client, server: Server, order: int, kind: Any
) -> None:
    library = kind(server.port)

    async def scenario() -> None:
        unbound = contextvars.Context().run(client.lock(f"orders/{order}").acquire)
        with unbound.lend():
            async with library.ordinary() as handle:
                with client.lock(f"job/{order}") as job:
                    await library.execute(handle, insert(order, 1))
        assert (unbound.fenced_transactions, job.fenced_transactions) == (1, 1)
        with pytest.raises(lockd.LockLost, match="stale"), unaware(), client.lock(job.name):
            wrapped.succeed(cell, client, server, job.name)
            with unbound.lend():
                await send(library, library.ordinary, insert(order, 0))
        unbound.release()

    library.run(scenario())
    assert written(server, order) == [1]


@on_postgres
@pytest.mark.parametrize("block", ["statement", "ordinary"])
def test_a_commit_without_an_answer_is_unknown(
    cell: Cell, client: lockd.Client, proxy: Proxy, kind: Any, block: str
) -> None:
    library, order = kind(proxy.port), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost) as caught:
            async with library.lock(client, order) as lock, getattr(library, block)() as handle:
                await library.execute(handle, "show timezone")
                proxy.end_at("COMMIT", breaking(cell, lock))
                await library.execute(handle, insert(order))
        assert caught.value.outcome is lockd.Outcome.UNKNOWN
        for _ in range(libraries.POOL_SIZE):
            await lockd.without_locks(send)(library, library.statement, "select 1")

    library.run(scenario())


@pytest.mark.parametrize("kind", [it for it in wrapped.ALL if "SqlAlchemy" in it.__name__])
@pytest.mark.lowest_versions
def test_sqlalchemy_logs_no_error_after_a_refused_commit(
    cell: Cell, client: lockd.Client, server: Server, caplog: pytest.LogCaptureFixture, kind: Any
) -> None:
    library, order = kind(server.port), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost):
            async with library.lock(client, order) as lock, library.ordinary() as handle:
                await library.execute(handle, insert(order))
                wrapped.succeed(cell, client, server, lock.name)
                assert lock.lost.wait(libraries.PATIENCE)
        for _ in range(libraries.POOL_SIZE):
            await lockd.without_locks(send)(library, library.statement, "select 1")

    library.run(scenario())
    logged = [it.getMessage() for it in caplog.records if it.name != "lockd.client"]
    assert (logged, written(server, order)) == ([], [])


@everywhere
def test_tracers_and_logs_see_no_ticket(
    cell: Cell, client: lockd.Client, server: Server, caplog: pytest.LogCaptureFixture, kind: Any
) -> None:
    library, order = kind(server.port), next(ORDERS)
    for logger in (None, "sqlalchemy.engine", "django.db.backends"):
        caplog.set_level(logging.DEBUG, logger)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost), unaware():
            async with library.lock(client, order) as lock:
                await send(library, library.ordinary, insert(order))
                wrapped.succeed(cell, client, server, lock.name)
                await send(library, library.statement, insert(order))

    with tracing():
        library.run(scenario())
        assert written(server, order) == [1]
    assert "lk1." not in caplog.text


@pytest.mark.timeout(600)
def test_sentry_sees_no_ticket(
    cell: Cell, servers: Callable[[str], Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(Path(__file__).parent)
    monkeypatch.setenv("LOCKD_CONFIG", str(cell.config))
    ports = {kind: servers(kind).port for kind in ("postgres", "mariadb", "redis")}
    source = f"import sentry_worker; sentry_worker.main(client, {ports}, {next(ORDERS)})"
    with cell.python(source) as process:
        output = process.communicate()[0]
    assert process.returncode == 0, output
    reports = dict(map(json.loads, output.splitlines()))
    assert len(reports) == len(wrapped.ALL + libraries.FENCED)
    for name, report in reports.items():
        # Sentry has no integration for psycopg, so it records only the errors there. It does not
        # record Redis's commands as queries.
        queries = (
            []
            if name.startswith(("Psycopg", "Redis"))
            else ['"category":"query"', '"db.query.text"']
        )
        expected = ["stale ticket", '"vars"', *queries]
        assert [it for it in expected if it not in report] == [], name
    assert [name for name, report in reports.items() if "lk1." in report] == []
