"""The shared scenarios and random programs for wrapped pools, on a table without a guard rule."""

import asyncio
import contextvars
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import libraries
import pytest
import wrapped_libraries
from contract import FIRST_UNRELATED_ROW, Administrator, DirectRun, Result, Step, Undo
from interruptions import interrupt
from libraries import ORDERS, PATIENCE, unaware
from test_contract import CONTRACT, FIRST, PROGRAMS, administrator, server, table  # noqa: F401

import lockd

if TYPE_CHECKING:
    from conftest import Cell
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

KINDS = wrapped_libraries.ALL
pytestmark = [pytest.mark.timeout(300 + PROGRAMS), pytest.mark.parametrize("kind", KINDS)]


class PoolRun(DirectRun):
    """One run without lockd."""

    # The records and the program's committed rows at the step `lose` or `stale`.
    note: tuple[list[str], list[int]] | None = None

    async def run(self, program: str) -> Result:
        result = await super().run(program)
        if result.ending not in ("ok", "raised"):
            result.ending = "failed"
        return result

    async def main(self, steps: list[Step]) -> None:
        await self.steps(steps)

    async def steps(self, steps: list[Step]) -> None:
        for step in steps:
            if self.handle is None and step.kind in ("put", "try", "batch", "reuse", "read", "ddl"):
                await self.within(self.library.statement(), [step])
            else:
                await super().steps([step])

    async def within(self, block: Any, steps: list[Step]) -> None:
        try:
            async with block as self.handle:
                await self.steps(steps)
        finally:
            self.handle = None

    async def request(self, step: Step) -> None:
        async with self.library.statement() as handle:
            await self.insert(handle, step)

    async def must_succeed(self, request: Any, step: Step) -> None:
        self.result.unrelated += step.rows
        await request

    def own_rows(self) -> list[int]:
        rows = self.administrator.rows(self.table, self.base)
        return [row for row in rows if row < FIRST_UNRELATED_ROW]

    async def step_ddl(self, _: Step) -> None:
        await self.library.execute(self.handle, "create table if not exists scratch.made (id int)")

    async def step_tx(self, step: Step) -> None:
        await self.within(self.library.ordinary(), step.inner)

    async def step_abort(self, step: Step) -> None:
        with suppress(Undo):
            await self.within(self.library.ordinary(), [*step.inner, Step("leave", [], [])])

    async def step_leave(self, _: Step) -> None:
        raise Undo

    async def step_bare(self, step: Step) -> None:
        await self.must_succeed(
            self.library.unrelated(lockd.without_locks(self.request)(step)), step
        )

    async def step_free(self, step: Step) -> None:
        await self.must_succeed(lockd.without_locks(self.request)(step), step)

    async def step_lose(self, _: Step) -> None:
        self.note = list(self.result.records), self.own_rows()

    async def step_after(self, step: Step) -> None:
        await self.steps(step.inner)

    async def step_interrupt(self, _: Step) -> None:
        pass

    step_other, step_audit, step_stale = step_bare, step_bare, step_lose
    step_forget = step_outlive = step_interrupt


class WrappedRun(PoolRun):
    def __init__(self, library: Any, administrator: Administrator, *place: Any) -> None:
        super().__init__(library, administrator)
        self.cell, self.client, self.server = place
        self.orders: list[int] = []

    def locked(self) -> Any:
        self.orders.append(next(ORDERS))
        return self.library.lock(self.client, self.orders[-1])

    async def main(self, steps: list[Step]) -> None:
        is_complete = False
        try:
            with ExitStack() as self.patches:
                async with self.locked() as self.lock:
                    await self.steps(steps)
                    is_complete = True
        except lockd.Error as error:
            is_rolled_back = error.outcome is lockd.Outcome.ROLLED_BACK
            assert not (is_rolled_back and self.own_rows())
            if not is_complete:
                raise
        finally:
            assert all(self.client.who(f"orders/{it}") is None for it in self.orders)

    async def step_nest(self, step: Step) -> None:
        async with self.locked():
            await self.steps(step.inner)

    async def step_other(self, step: Step) -> None:
        async def request() -> None:
            async with self.locked():
                await self.request(step)

        await self.must_succeed(self.library.unrelated(request()), step)

    async def step_lose(self, step: Step) -> None:
        wrapped_libraries.succeed(self.cell, self.client, self.server, self.lock.name)
        assert self.lock.lost.wait(PATIENCE)
        await super().step_lose(step)

    async def step_stale(self, step: Step) -> None:
        await self.step_lose(step)
        self.patches.enter_context(unaware())

    async def step_after(self, step: Step) -> None:
        with suppress(Undo, lockd.LockLost) if step.kind != "after" else nullcontext():
            async with self.locked() as self.ended:
                with self.ended.lend() if step.kind == "afterlend" else nullcontext():
                    context = contextvars.copy_context()
                if step.kind == "afterfail":
                    raise Undo
                if step.kind == "afterloss":
                    self.cell.break_lock(self.ended.name, "--now")
                    assert self.ended.lost.wait(PATIENCE)
        await self.run_in(context, self.steps(step.inner))

    step_afterfail = step_afterloss = step_afterlend = step_after

    async def run_in(self, context: contextvars.Context, work: Any) -> None:
        if isinstance(self.library, libraries.Async):
            await context.run(asyncio.ensure_future, work)
        else:
            context.run(libraries.finish, work)

    async def ended_context(self) -> contextvars.Context:
        async with self.locked():
            return contextvars.copy_context()

    async def must_be_refused(self, step: Step) -> None:
        with pytest.raises(lockd.NoLock):
            await self.request(step)
        with pytest.raises(lockd.NoLock):
            async with self.library.statement() as handle:
                await self.library.value(handle, f"select count(*) from {self.table}")

    async def step_forget(self, step: Step) -> None:
        await self.library.unrelated(self.must_be_refused(step))

    async def step_outlive(self, step: Step) -> None:
        await self.unrelated_in(await self.ended_context(), self.must_be_refused(step))

    async def step_audit(self, step: Step) -> None:
        with lockd.without_locks():
            context = await self.ended_context()
        await self.must_succeed(self.unrelated_in(context, self.request(step)), step)

    async def unrelated_in(self, context: contextvars.Context, work: Any) -> None:
        await self.library.unrelated(self.run_in(context, work))

    async def step_empty(self, step: Step) -> None:
        await self.run_in(contextvars.Context(), self.steps(step.inner))

    async def step_unlocked(self, step: Step) -> None:
        with lockd.without_locks():
            await self.steps(step.inner)

    async def step_lax(self, step: Step) -> None:
        strict = self.library
        self.library = lax = type(strict)(strict.port, is_strict=False)
        async with AsyncExitStack() as stack:
            stack.callback(setattr, self, "library", strict)
            if isinstance(lax, libraries.Async):
                lax.pool = await stack.enter_async_context(lax.opened())
            else:
                stack.enter_context(lax.closing)
                lax.open()
            await self.steps(step.inner)

    async def step_retake(self, step: Step) -> None:
        async with self.library.lock(self.client, self.ended.name.removeprefix("orders/")):
            await self.steps(step.inner)

    async def step_interrupt(self, step: Step) -> None:
        # A statement enters about 300 functions of lockd, and is suspended up to 10 times.
        moment = (
            step.rows[0] // 10 if isinstance(self.library, libraries.Async) else step.rows[0] * 3
        )
        async with self.catching(), self.library.statement() as handle:
            work = self.library.execute(handle, f"update {self.table} set id = id where id < 0")
            await interrupt(self.library, work, moment)


def runs(library: Any, kind: type[PoolRun], programs: list[str], *arguments: Any) -> list[PoolRun]:
    found = [kind(library, *arguments) for _ in programs]

    async def scenario() -> None:
        for run, program in zip(found, programs, strict=True):
            await run.run(program)

    library.run(scenario())
    assert found
    return found


def test_each_scenario_has_the_result_in_the_table(
    cell: Cell, client: lockd.Client, server: Server, administrator: Administrator, kind: Any
) -> None:
    files = ("pool-scenarios.txt", "block-scenarios.txt")
    rows = [row for file in files for row in table((CONTRACT / file).read_text())]
    rows = [row for row in rows if row[1] in ("both", server.kind)]
    programs = [row[2] for row in rows]
    found = runs(kind(server.port), WrappedRun, programs, administrator, cell, client, server)
    for (name, _, _, *expected), run in zip(rows, found, strict=True):
        lists = [",".join(map(str, it)) or "-" for it in (run.result.records, run.result.rows)]
        for value, wanted in zip([run.result.ending, *lists], expected, strict=True):
            assert wanted == "*" or value in wanted.split("/"), f"{name}: {run.result}"


def test_random_programs_commit_nothing_after_the_successor(
    cell: Cell, client: lockd.Client, server: Server, administrator: Administrator, kind: Any
) -> None:
    count = max(1, PROGRAMS // 3 // len(KINDS))
    seeds = [f"--first={FIRST + count * KINDS.index(kind)}", f"--count={count}"]
    command = [sys.executable, CONTRACT / "programs.py", "--pool", *seeds]
    programs = [it for _, it in table(subprocess.check_output(command, text=True))]
    bare = runs(kind(server.direct, is_wrapped=False), PoolRun, programs, administrator)
    under = runs(kind(server.port), WrappedRun, programs, administrator, cell, client, server)
    for program, direct, wrapped in zip(programs, bare, under, strict=True):
        result = wrapped.result
        story = f"{program}\n  directly: {direct.result}\n  wrapped: {result}"
        assert wrapped.note == direct.note, story
        if wrapped.note is None:
            assert result == direct.result, story
        else:
            records, rows = wrapped.note
            assert result.rows == rows + result.unrelated, story
            assert "ok" not in result.records[len(records) :], story
