"""A wrapper's work does not grow with its input, and its shortcuts overlook nothing.

The tests count the calls of lockd's functions, because times depend on the machine.
"""

import asyncio
import contextvars
import gc
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import psycopg
import pytest
import sqlalchemy
import test_wrapped_context as in_memory
import wrapped_libraries as wrapped
from libraries import ORDERS, conninfo, written
from orders import Order, insert, server  # noqa: F401
from sqlalchemy import orm
from test_wrapped_context import engine, put, rows  # noqa: F401

import lockd
import lockd.psycopg
from lockd._wrapper.statements import MYSQL, POSTGRES, SKIPPED_TOKENS_MAX, Dialect, Kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from databases import Server

    from lockd.testing import Cell

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

INSERT = "insert into orders (id) values ({})"
QUERY = "select count(*) from orders"


@contextmanager
def counting() -> Iterator[list[str]]:
    """Yield the names of the functions of lockd that this thread enters."""
    calls = []

    def note(frame: Any, event: str, _: object) -> None:
        if event == "call" and frame.f_globals.get("__name__", "").startswith("lockd."):
            calls.append(frame.f_code.co_name)

    # The finalizers of other tests' objects would count too.
    gc.disable()
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(None)
        gc.enable()


def begin(db: sqlalchemy.Connection) -> None:
    """Have the caller's locks join a transaction of SQLite that has not written."""
    db.exec_driver_sql("begin")
    db.exec_driver_sql(QUERY)


@pytest.fixture
def lock(lockd_cell: Cell) -> Callable[..., Any]:  # noqa: ARG001
    return in_memory.client.lock


@pytest.mark.parametrize("kind", wrapped.ALL)
def test_a_later_statement_skips_the_steps_but_not_the_check_for_a_loss(
    client: lockd.Client, servers: Callable[[str], Server], monkeypatch: Any, kind: Any
) -> None:
    server, order = servers(kind.kind), next(ORDERS)
    library = kind(server.port)

    async def scenario() -> None:
        async with library.lock(client, order), library.ordinary() as handle:
            await library.execute(handle, insert(order))
            with counting() as calls:
                await library.execute(handle, insert(order))
            assert {"before", "after", "try_continue"}.intersection(calls) == {"try_continue"}
            with pytest.raises(lockd.InvalidArgument, match="not all in one transaction"):
                await library.execute(handle, f"{insert(order)}; commit; {insert(order)};")
            monkeypatch.setattr("lockd.Lost.reason", "the test has taken it")
            with pytest.raises(lockd.LockLost, match="the test has taken it"):
                await library.execute(handle, insert(order))

    with pytest.raises(lockd.LockLost):
        library.run(scenario())
    assert written(server, order) == []


def test_a_later_statement_notices_the_loss_of_a_lock_whose_block_has_ended(
    lock: Any, lockd_cell: Cell, engine: sqlalchemy.Engine
) -> None:
    with lock("outer"), engine.connect() as db:
        with lock("inner"):
            begin(db)
        lockd_cell.lose("inner")
        with pytest.raises(lockd.LockLost, match="inner"):
            db.exec_driver_sql(INSERT.format(1))


def test_a_later_statement_presents_a_new_lock(lock: Any, engine: sqlalchemy.Engine) -> None:
    with lock("outer"), engine.begin() as db:
        begin(db)
        with lock("inner") as inner:
            db.exec_driver_sql(QUERY)
        assert inner.fenced_transactions == 1


def test_a_later_statement_presents_the_lock_of_unflushed_changes(
    lock: Any, engine: sqlalchemy.Engine
) -> None:
    with lock("outer"), orm.Session(engine) as session:
        begin(session.connection())
        with lock("inner") as inner:
            session.add(Order(id=1))
        session.commit()
    assert inner.fenced_transactions == 1


@pytest.mark.parametrize("is_lent", [False, True])
def test_a_later_statement_is_refused_after_a_release(
    lock: Any, engine: sqlalchemy.Engine, is_lent: bool
) -> None:
    with ExitStack() as blocks, engine.connect() as db:
        if is_lent:
            held = contextvars.Context().run(lock("job").acquire)
            blocks.enter_context(held.lend())
        else:
            held = blocks.enter_context(lock("job"))
        begin(db)
        held.release()
        with pytest.raises(lockd.LockLost, match="released"):
            db.exec_driver_sql(INSERT.format(1))


def test_a_later_statement_is_refused_after_its_block(lock: Any, engine: sqlalchemy.Engine) -> None:
    with engine.connect() as db:
        with lock("job"):
            begin(db)
            late = contextvars.copy_context()
        with pytest.raises(lockd.NoLock, match="has ended"):
            late.run(db.exec_driver_sql, INSERT.format(1))


def test_a_later_write_counts_for_the_outcome(
    lock: Any, lockd_cell: Cell, engine: sqlalchemy.Engine
) -> None:
    with pytest.raises(lockd.LockLost) as caught, lock("job"):
        with engine.begin() as db:
            begin(db)
            db.exec_driver_sql(INSERT.format(1))
        lockd_cell.lose("job")
    assert caught.value.outcome is lockd.Outcome.COMMITTED


def test_a_later_statement_makes_its_thread_the_owner_of_the_transaction(
    lock: Any, engine: sqlalchemy.Engine
) -> None:
    with ThreadPoolExecutor(1) as thread, engine.connect() as db:
        with lock("job") as held:
            begin(db)
            thread.submit(held.lend(db.exec_driver_sql), QUERY).result()
        with pytest.raises(lockd.NotAvailable):
            lock("job", wait=0).acquire()


def test_a_later_statement_that_ends_the_transaction_frees_its_lock(
    lock: Any, engine: sqlalchemy.Engine
) -> None:
    with engine.connect() as db:
        with lock("job"):
            db.exec_driver_sql(INSERT.format(1))
        db.connection.executescript(INSERT.format(2))
        assert in_memory.client.who("job") is None


@pytest.mark.lowest_versions
@pytest.mark.parametrize("is_async", [False, True])
def test_rows_bypass_the_wrapper_but_a_failed_fetch_is_no_commit(
    client: lockd.Client, server: Server, is_async: bool
) -> None:
    async def scenario() -> None:
        async with library.lock(client, order) as held, library.ordinary() as connection:
            await library.execute(connection, insert(order))
            cursor = connection.cursor("rows")
            query = "select 6 / (3 - n) from generate_series(1, 3) n"
            await library.result(cursor.execute(query))
            with counting() as calls:
                assert await library.result(cursor.fetchone()) == (3,)
                assert await library.result(cursor.fetchmany(1)) == [(6,)]
            assert not calls
            with pytest.raises(psycopg.errors.DivisionByZero):
                await library.result(cursor.fetchall())
            await library.result(cursor.close())
        with pytest.raises(lockd.LockLost) as caught:
            held.check()
        assert caught.value.outcome is lockd.Outcome.ROLLED_BACK

    order = next(ORDERS)
    library = (wrapped.PsycopgAsync if is_async else wrapped.Psycopg)(server.port)
    library.run(scenario())
    assert written(server, order) == []


@lockd.without_locks
def test_a_subclass_keeps_its_own_fetch(server: Server) -> None:
    class Doubling(psycopg.Cursor[Any]):
        def fetchone(self) -> Any:
            return 2 * super().fetchone()

    options = {"kwargs": {"cursor_factory": Doubling}, "min_size": 1, "open": False}
    with lockd.psycopg.ConnectionPool(conninfo(server.port), **options) as pool:
        with pool.connection() as connection:
            assert connection.execute("select 1").fetchone() == (1, 1)


@pytest.mark.parametrize("dialect", [POSTGRES, MYSQL])
@pytest.mark.parametrize("start", ["insert into t values", "/* job */ select 1 in", "with c as"])
@pytest.mark.parametrize("end", ["", ";", " ;\n;", ", (';')", "; commit", "; -- done"])
def test_the_words_of_a_long_statement_are_not_visited(
    dialect: Dialect, start: str, end: str
) -> None:
    def calls_for(count: int) -> int:
        with counting() as calls:
            kinds = dialect.kinds(f"{start} {', '.join(count * [row])}{end}")
        assert kinds[1:] == ([Kind.COMMIT] if "commit" in end else [])
        return len(calls)

    row = "(1, -2, 'a', b / c)"
    assert calls_for(100) == calls_for(20)


@pytest.mark.parametrize(
    ("dialect", "part"),
    [
        (POSTGRES, r"name'\'"),
        (POSTGRES, r"e'\'; '"),
        (POSTGRES, "a$b$"),
        (POSTGRES, "$b$ ' ; $b$"),
        (POSTGRES, "/* /* */ ' ; */"),
        (POSTGRES, "1 # 2 ` 3"),
        (MYSQL, r"'\'; '"),
        (MYSQL, r"'\\'"),
        (MYSQL, r"'\\\'; '"),
        (MYSQL, "`'; `"),
        (MYSQL, "# ' ;\n"),
        (MYSQL, "1--2"),
        (MYSQL, "/* /* ' */"),
    ],
)
@pytest.mark.parametrize("count", [1, SKIPPED_TOKENS_MAX + 1])
def test_a_commit_behind_skipped_quotes_and_comments_is_found(
    dialect: Dialect, part: str, count: int
) -> None:
    text = f"update t set a = {count * (part + ' ')}; commit; delete from t;"
    assert dialect.kinds(text) == [Kind.WRITE, Kind.COMMIT, Kind.WRITE]


@pytest.mark.parametrize("released", [0, -1])
def test_a_block_calls_no_function_for_each_held_lock(lock: Any, released: int) -> None:
    def calls_for(count: int) -> int:
        held = [lock(f"held/{it}").acquire() for it in range(count)]
        with counting() as calls:
            held.append(lock("new").acquire())
            held.pop(released).release()
        for it in held:
            it.release()
        return len(calls)

    calls_for(1)
    # The number of polls of the cell varies a little.
    assert calls_for(300) < calls_for(3) + 50


def test_a_new_grant_replaces_a_released_lock_below_running_blocks(
    lock: Any, engine: sqlalchemy.Engine
) -> None:
    with lock("job") as first, lock("inner"):
        first.release()
        with pytest.raises(lockd.LockLost, match="released"):
            put(engine, 0)
        with lock("job"):
            put(engine, 1)
    assert rows(engine) == [1]


def test_a_new_grant_replaces_a_failed_block_below_running_blocks(
    lock: Any, engine: sqlalchemy.Engine
) -> None:
    async def task(has_begun: asyncio.Event, has_failed: asyncio.Event) -> None:
        async with lock("inner"):
            has_begun.set()
            await has_failed.wait()
            with pytest.raises(lockd.LockLost, match="block failed"):
                put(engine, 0)
            async with lock("job"):
                put(engine, 1)

    async def main() -> None:
        has_begun, has_failed = asyncio.Event(), asyncio.Event()
        with suppress(KeyError):
            async with lock("job"):
                running = asyncio.ensure_future(task(has_begun, has_failed))
                await has_begun.wait()
                raise KeyError
        has_failed.set()
        await running

    asyncio.run(main())
    assert rows(engine) == [1]
