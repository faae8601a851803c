"""The table of scenarios and the differential test that all clients share.

`CONTRACT_FIRST` and `CONTRACT_PROGRAMS` choose the seeds, which are dealt out among the libraries.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import contract_libraries
import pytest
from contract import Administrator, DirectRun, FencedRun, Result

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from conftest import Cell
    from databases import Server

    import lockd

CONTRACT = Path(__file__).parents[2] / "contract"
FIRST = int(os.environ.get("CONTRACT_FIRST", "0"))
PROGRAMS = int(os.environ.get("CONTRACT_PROGRAMS", "330"))
KINDS = [contract_libraries.Asyncpg, contract_libraries.TracedAsyncpg]

pytestmark = [
    pytest.mark.timeout(300 + PROGRAMS / 5),
    pytest.mark.parametrize("kind", KINDS),
]


@pytest.fixture
def server(servers: Callable[[str], Server], kind: Any) -> Server:
    return servers(kind.kind)


@pytest.fixture
def administrator(server: Server) -> Iterator[Administrator]:
    with ExitStack() as stack:
        yield Administrator(server, stack)


@pytest.fixture(scope="module")
def random_programs() -> list[list[str]]:
    command = [sys.executable, CONTRACT / "programs.py", f"--first={FIRST}", f"--count={PROGRAMS}"]
    return table(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


def table(text: str) -> list[list[str]]:
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    return [[cell.strip() for cell in line.split("|")] for line in lines]


def results(library: Any, new_run: Callable[[Any], DirectRun], programs: list[str]) -> list[Result]:
    found: list[Result] = []

    async def scenario() -> None:
        for program in programs:
            found.append(await new_run(library).run(program))  # noqa: PERF401

    library.run(scenario())
    return found


def test_each_scenario_has_the_result_in_the_table(
    cell: Cell, client: lockd.Client, server: Server, administrator: Administrator, kind: Any
) -> None:
    rows = table((CONTRACT / "scenarios.txt").read_text())
    rows = [row for row in rows if row[1] in ("both", server.kind)]
    found = results(
        kind(server.port),
        lambda library: FencedRun(library, administrator, cell, client),
        [row[2] for row in rows],
    )
    wrong = []
    for (name, _, _, *expected), result in zip(rows, found, strict=True):
        lists = [",".join(map(str, it)) or "-" for it in (result.records, result.rows)]
        pairs = zip([result.ending, *lists], expected, strict=True)
        if not all(wanted == "*" or value in wanted.split("/") for value, wanted in pairs):
            wrong.append(f"{name}: expected {expected}, found {result}")
    assert found
    assert not wrong, "\n".join(wrong)


def test_random_programs_have_the_same_results_as_without_lockd(
    request: pytest.FixtureRequest, server: Server, administrator: Administrator, kind: Any
) -> None:
    cell, client, lines = map(request.getfixturevalue, ("cell", "client", "random_programs"))
    lines = lines[KINDS.index(kind) :: len(KINDS)]
    programs = [program for _, program in lines]
    direct = results(kind(server.direct), lambda it: DirectRun(it, administrator), programs)
    fenced = results(
        kind(server.port), lambda it: FencedRun(it, administrator, cell, client), programs
    )
    different = [it for it in zip(lines, direct, fenced, strict=True) if it[1] != it[2]]
    wrong = [
        f"seed {seed}: {program}\n  directly: {without}\n  fenced: {under}"
        for (seed, program), without, under in different
        if not is_permitted_error(without, under)
    ]
    print(f"\n{kind.__name__}: {len(lines)} programs, {len(different) - len(wrong)} with an error")
    assert not wrong, "\n".join(wrong)


def is_permitted_error(direct: Result, fenced: Result) -> bool:
    """Return whether `fenced` has reported a rollback in a case in which the contract allows it."""
    return (
        fenced.is_excused
        and fenced.ending == "rolled-back"
        and fenced.records == direct.records[: len(fenced.records)]
        and fenced.rows == fenced.unrelated
    )
