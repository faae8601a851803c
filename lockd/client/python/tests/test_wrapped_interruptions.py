"""Whatever interrupts an autocommit statement, the connection's next write commits."""

import itertools
import os
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import libraries
import pytest
import sqlalchemy
import wrapped_libraries as wrapped
from contract import DirectRun, is_database_error
from interruptions import TimeLimit, interrupt
from libraries import ORDERS, PATIENCE, written
from orders import insert
from test_contract import administrator, server  # noqa: F401

import lockd
from lockd._wrapper.fence import Fence

if TYPE_CHECKING:
    from contract import Administrator
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

# A statement has hundreds of moments. Set this variable to 1 to try them all.
STRIDE = int(os.environ.get("INTERRUPTION_STRIDE", "7"))
SYNC = [it for it in wrapped.ALL if issubclass(it, libraries.Sync)]
pytestmark = pytest.mark.timeout(1200)


@pytest.mark.parametrize("kind", wrapped.ALL)
def test_the_next_write_commits_without_a_ticket(
    client: lockd.Client, server: Server, administrator: Administrator, monkeypatch: Any, kind: Any
) -> None:
    monkeypatch.setattr(libraries, "POOL_SIZE", 1)
    library, order = kind(server.port), next(ORDERS)
    run = DirectRun(library, administrator)
    moments = itertools.count(SYNC.index(kind) % STRIDE, STRIDE) if kind in SYNC else range(100)

    @lockd.without_locks
    async def scenario() -> None:
        for row, moment in enumerate(moments):
            async with library.lock(client, order) as lock, library.statement() as handle:
                await library.execute(handle, "select 1")
                work = library.execute(handle, insert(order))
                error = [TimeLimit, KeyboardInterrupt][row % 2]
                is_reached = await interrupt(library, work, moment, kind=error)
            assert client.who(lock.name) is None, moment
            async with library.statement() as handle:
                await library.execute(handle, f"insert into {run.table} values ({run.base + row})")
                assert row in administrator.rows(run.table, run.base), moment
                with pytest.raises(Exception, match="needs a ticket"):
                    await library.execute(handle, insert(order, 0))
            if not is_reached:
                assert row > 1
                return

    library.run(scenario())


@pytest.mark.parametrize("kind", [wrapped.Django, wrapped.DjangoMariaDb])
def test_an_interruption_inside_the_driver_never_loses_a_write_silently(
    client: lockd.Client, server: Server, administrator: Administrator, monkeypatch: Any, kind: Any
) -> None:
    monkeypatch.setattr("lockd._wrapper.psycopg.ANSWER_SECONDS_MAX", PATIENCE)
    library, order = kind(server.port), next(ORDERS)
    run, packages = DirectRun(library, administrator), ("MySQLdb", "psycopg", "pymysql")

    @lockd.without_locks
    async def scenario() -> None:
        for row, moment in enumerate(itertools.count(0, STRIDE)):
            async with library.statement() as handle:
                async with library.lock(client, order):
                    await library.execute(handle, "select 1")
                    work = library.execute(handle, insert(order))
                    if not await interrupt(library, work, moment, packages=packages):
                        assert row > 1
                        return
                try:
                    await library.execute(
                        handle, f"insert into {run.table} values ({run.base + row})"
                    )
                except Exception as error:
                    # Only MySQL's drivers cannot skip the answer to an interrupted statement.
                    if server.kind == "postgres" or not is_database_error(error):
                        raise
                    handle.close()
                else:
                    assert row in administrator.rows(run.table, run.base), moment
                    assert await library.value(handle, f"select {row}") == row

    library.run(scenario())


@pytest.mark.parametrize("kind", [wrapped.SqlAlchemy])
@lockd.without_locks
def test_the_next_call_completes_an_interrupted_clean_up(
    client: lockd.Client, server: Server, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    def expire(*_: object) -> None:
        raise TimeLimit

    url, order = kind.url.format(server.port), next(ORDERS)
    engine = lockd.fence(sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT"))
    with closing(engine.raw_connection()) as connection:
        with suppress(TimeLimit), client.lock(f"orders/{order}"), monkeypatch.context() as patch:
            patch.setattr(Fence, "after", expire)
            patch.setattr(Fence, "recover", expire)
            connection.cursor().execute(insert(order, 0))
        connection.cursor().execute("select 1")
        with client.lock(f"orders/{order}", wait=PATIENCE):
            connection.cursor().execute(insert(order, 1))
        assert written(server, order) == [1]
    engine.dispose()
