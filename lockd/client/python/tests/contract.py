"""An interpreter for the programs that `lockd/client/contract/README.md` describes."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import psycopg
import pymysql
from libraries import ORDERS, PATIENCE

import lockd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from conftest import Cell
    from databases import Server

FIRST_UNRELATED_ROW = 100
# Each run has its own range of keys, so that no table has to be emptied.
ROWS_PER_RUN = 1000

_RUNS = itertools.count(1)
_LIBRARIES = ("asyncpg", "django", "MySQLdb", "psycopg", "psycopg2", "pymysql", "sqlalchemy")


class Step(NamedTuple):
    kind: str
    rows: list[int]
    inner: list[Step]


def parse(program: str) -> list[Step]:
    def steps(words: Iterator[str]) -> Iterator[Step]:
        for word in itertools.takewhile(lambda it: it != ")", words):
            if word.endswith("("):
                yield Step(word[:-1], [], list(steps(words)))
            elif word != "-":
                kind, _, rows = word.partition(":")
                yield Step(kind, [int(row) for row in rows.split(",") if row], [])

    return list(steps(iter(program.split())))


class OwnError(Exception):
    """The error of the step `raise`."""


class Undo(Exception):
    """Leaves the savepoint of the step `undo`."""


def is_database_error(error: Exception) -> bool:
    """Tell the errors that a program expects from bugs, such as an `AttributeError`."""
    is_library = type(error).__module__.partition(".")[0] in _LIBRARIES
    return is_library or isinstance(error, (lockd.Error, ConnectionError))


@dataclass
class Result:
    ending: str = "ok"
    records: list[str] = field(default_factory=list)
    rows: list[int] = field(default_factory=list)
    unrelated: list[int] = field(default_factory=list, compare=False)
    # Whether the run had a step after which `fenced` may raise an error of its own.
    is_excused: bool = field(default=False, compare=False)
    error: str = field(default="", compare=False)


class Administrator:
    """Reads the committed rows, ends connections, and is the other party of deadlocks."""

    def __init__(self, server: Server, closed_by: ExitStack) -> None:
        self.is_postgres = server.kind == "postgres"
        self._own, self._rival = (
            closed_by.enter_context(closing(self._connect(server.direct))) for _ in range(2)
        )
        self._thread = closed_by.enter_context(ThreadPoolExecutor(1))
        if self.is_postgres:
            # The server aborts the transaction that is the first to search for a cycle.
            self._execute(self._rival, "set deadlock_timeout = '1h'")

    def rows(self, table: str, base: int) -> list[int]:
        keys = f"id between {base} and {base + ROWS_PER_RUN - 1}"
        found = self._execute(self._own, f"select id from {table} where {keys} order by id")
        return [key - base for (key,) in found]

    def disconnect(self, session: int) -> None:
        self._execute(self._own, f"select pg_terminate_backend({session})")
        self._wait(f"select count(*) = 0 from pg_stat_activity where pid = {session}")

    @asynccontextmanager
    async def waiting_for_first_counter(self) -> AsyncIterator[None]:
        """Lock the second counter meanwhile."""
        self._execute(self._rival, "begin")
        self._execute(self._rival, lock_counter(2))
        waiting = self._thread.submit(self._execute, self._rival, lock_counter(1))
        self._wait(f"select pg_blocking_pids({self._rival.info.backend_pid}) <> '{{}}'")
        yield
        waiting.result(PATIENCE)
        self._execute(self._rival, "commit")

    def _connect(self, port: int) -> Any:
        if self.is_postgres:
            return psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}", autocommit=True)
        login = {"user": "root", "database": "shop", "ssl_disabled": True, "autocommit": True}
        return pymysql.connect(host="127.0.0.1", port=port, **login)

    def _wait(self, condition: str) -> None:
        deadline = time.monotonic() + PATIENCE
        while not self._execute(self._own, condition)[0][0]:
            assert time.monotonic() < deadline, condition
            time.sleep(0.002)

    @staticmethod
    def _execute(connection: Any, statement: str) -> list[Any]:
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []


def lock_counter(counter: int) -> str:
    return f"update counters set n = n + 1 where id = {counter}"


class DirectRun:
    """One run of a program in an ordinary transaction."""

    table = "unguarded_entries"

    def __init__(self, library: Any, administrator: Administrator) -> None:
        self.library = library
        self.administrator = administrator
        self.base = next(_RUNS) * ROWS_PER_RUN
        self.result = Result()
        self.handle: Any = None

    async def run(self, program: str) -> Result:
        result = self.result
        try:
            await self.main(parse(program))
        except OwnError:
            result.ending = "raised"
        except Exception as error:
            if not is_database_error(error):
                raise AssertionError(program) from error
            outcome = getattr(error, "outcome", None)
            result.ending, result.error = outcome.value if outcome else "rolled-back", repr(error)
            # Without lockd, asyncpg's rollback on a broken connection replaces the program's error.
            if type(self) is DirectRun and isinstance(error.__context__, OwnError):
                result.ending = "raised"
        result.rows = self.administrator.rows(self.table, self.base)
        return result

    async def main(self, steps: list[Step]) -> None:
        async with self.block() as self.handle:
            await self.steps(steps)

    def block(self) -> Any:
        return self.library.ordinary()

    async def steps(self, steps: list[Step]) -> None:
        for step in steps:
            await getattr(self, f"step_{step.kind}")(step)

    def excuse(self) -> None:
        self.result.is_excused = True

    async def insert(self, handle: Any, step: Step) -> None:
        row = self.base + step.rows[0]
        await self.library.execute(handle, f"insert into {self.table} values ({row})")

    @asynccontextmanager
    async def catching(self) -> AsyncIterator[list[Exception]]:
        caught: list[Exception] = []
        try:
            yield caught
        except Exception as error:
            if not is_database_error(error):
                raise
            caught.append(error)

    def record(self, caught: list[Exception]) -> None:
        self.result.records.append("failed" if caught else "ok")

    async def step_put(self, step: Step) -> None:
        await self.insert(self.handle, step)

    async def step_try(self, step: Step) -> None:
        async with self.catching() as caught:
            await self.insert(self.handle, step)
        self.record(caught)
        if caught and self.administrator.is_postgres:
            self.excuse()

    async def step_batch(self, step: Step) -> None:
        await self.library.batch(self.handle, self.table, [self.base + row for row in step.rows])

    async def step_reuse(self, step: Step) -> None:
        parameters = {"id": 0}
        for row in step.rows:
            parameters["id"] = self.base + row
            await self.library.insert_with(self.handle, self.table, parameters)
        parameters["id"] = self.base + FIRST_UNRELATED_ROW - 1

    async def step_read(self, _: Step) -> None:
        keys = f"id between {self.base} and {self.base + FIRST_UNRELATED_ROW - 1}"
        query = f"select count(*) from {self.table} where {keys}"
        self.result.records.append(str(await self.library.value(self.handle, query)))

    async def step_keep(self, step: Step) -> None:
        async with self.library.savepoint(self.handle):
            await self.steps(step.inner)

    async def step_undo(self, step: Step) -> None:
        with suppress(Undo):
            async with self.library.savepoint(self.handle):
                await self.steps(step.inner)
                raise Undo

    async def step_nest(self, step: Step) -> None:
        await self.steps(step.inner)

    async def step_fail(self, step: Step) -> None:
        try:
            await self.step_undo(step)
        except Exception as error:
            # After a deadlock the savepoint is gone, and the error of its rollback replaces the
            # program's own. An inner `fenced` block keeps the program's error, so continue too.
            is_replaced = is_database_error(error) and isinstance(error.__context__, Undo)
            if not (self.result.is_excused and is_replaced):
                raise

    async def step_commit(self, _: Step) -> None:
        await self.library.commit(self.handle)

    async def step_rollback(self, _: Step) -> None:
        await self.library.rollback(self.handle)

    async def step_deadlock(self, _: Step) -> None:
        self.excuse()
        async with self.catching():
            await self.library.execute(self.handle, lock_counter(1))
            async with self.administrator.waiting_for_first_counter(), self.catching() as caught:
                await self.library.execute(self.handle, lock_counter(2))
            assert "deadlock" in str(caught).lower()

    async def step_disconnect(self, _: Step) -> None:
        self.excuse()
        async with self.catching():
            session = await self.library.value(self.handle, "select pg_backend_pid()")
            self.administrator.disconnect(session)
            await self.library.value(self.handle, "select 1")
            raise AssertionError("the connection has survived")

    async def step_other(self, step: Step) -> None:
        async def request() -> None:
            async with self.block() as handle:
                await self.insert(handle, step)

        await self.library.unrelated(request())
        self.result.unrelated += step.rows

    async def step_raise(self, _: Step) -> None:
        raise OwnError


class FencedRun(DirectRun):
    """One run of a program under `fenced`."""

    table = "entries"

    def __init__(
        self, library: Any, administrator: Administrator, cell: Cell, client: lockd.Client
    ) -> None:
        super().__init__(library, administrator)
        self.cell, self.client = cell, client
        self.locks: list[lockd.Lock] = []

    async def main(self, steps: list[Step]) -> None:
        end = next((at for at, step in enumerate(steps) if step.kind == "end"), len(steps))
        try:
            async with self.lock() as lock:
                async with self.library.fenced(lock) as self.handle:
                    await self.steps(steps[:end])
                await self.steps(steps[end + 1 :])
        finally:
            assert all(self.client.who(lock.name) is None for lock in self.locks)

    @asynccontextmanager
    async def lock(self) -> AsyncIterator[lockd.Lock]:
        async with self.library.lock(self.client, next(ORDERS)) as lock:
            self.locks.append(lock)
            yield lock

    @asynccontextmanager
    async def block(self, outer: object = None) -> AsyncIterator[Any]:
        async with self.lock() as lock, self.library.fenced(lock, outer) as handle:
            yield handle

    async def step_nest(self, step: Step) -> None:
        async with self.block(self.handle):
            await self.steps(step.inner)

    async def step_fail(self, step: Step) -> None:
        with suppress(Undo):
            async with self.block(self.handle):
                await self.steps(step.inner)
                raise Undo

    async def step_lose(self, _: Step) -> None:
        self.cell.break_lock(self.locks[0].name, "--now")
        assert self.locks[0].lost.wait(PATIENCE)

    async def step_bare(self, step: Step) -> None:
        async def request() -> None:
            async with self.catching() as caught, self.library.ordinary() as handle:
                await self.insert(handle, step)
            self.record(caught)

        await self.library.unrelated(request())

    async def step_late(self, step: Step) -> None:
        async with self.catching() as caught:
            try:
                await self.insert(self.handle, step)
            except RuntimeError as error:
                caught.append(error)
        self.record(caught)
