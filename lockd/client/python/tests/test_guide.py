"""Follows `docs/guide.md` in one shell, on a private server, and compares the output that it shows.

A Python or TOML block is saved under the name in its first line, and a shell block is run. A text
block lists lines that the shell block before it must print, in that order; `..` matches any text.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from databases import empty_postgres, free_port
from programs import program

GUIDE = Path(__file__).parents[4] / "docs/guide.md"

# Bounds the whole guide on a loaded machine.
GUIDE_SECONDS_MAX = 400

# The gateway's ports are unbound while it restarts. No outgoing connection takes them on this
# address.
GATEWAY_HOST = "127.0.0.77"

TIME = r"\d{4}-\d\d-\d\d.\d\d:\d\d:\d\d"
SEPARATOR = "=== next block\n"


def script_and_outputs(guide: str) -> tuple[str, list[list[str]]]:
    """Return the guide as a script, and the lines that each of its shell blocks must print."""
    script = "set -euo pipefail\n"
    outputs: list[list[str]] = []
    for language, block in re.findall(r"```(\w+)\n(.*?)```", guide, re.DOTALL):
        if language == "text":
            outputs[-1] += block.splitlines()
        elif language != "sh":
            name = block.partition("\n")[0].removeprefix("# ")
            script += f"cat >{name} <<'END_OF_FILE'\n{block}END_OF_FILE\n"
        # The programs and the package are already built.
        elif not block.startswith("cargo build"):
            script += f"printf '{SEPARATOR}'\n{block}"
            outputs.append([])
    return script, outputs


def run(script: str, directory: Path, postgres_programs: Path) -> str:
    """Run a script that must succeed, end the servers that it leaves, and return its output."""
    ours = [Path(program(name)).resolve().parent for name in ("lockd", "gateway")]
    path = [*ours, Path(sys.executable).parent, postgres_programs, os.environ["PATH"]]
    environment = os.environ | {"PATH": os.pathsep.join(map(str, path)), "PYTHONUNBUFFERED": "1"}
    # Without cached bytecode, each of the guide's programs would compile SQLAlchemy again.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    environment.setdefault("PYTHONPYCACHEPREFIX", str(directory / "bytecode"))
    with (directory / "shell.log").open("w") as log:
        shell = subprocess.Popen(
            ["bash", "-c", script],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            shell.wait(GUIDE_SECONDS_MAX)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    assert shell.wait() == 0, "\n".join(it.read_text() for it in sorted(directory.glob("*.log")))
    return (directory / "shell.log").read_text()


def assert_printed(expected: list[str], output: str) -> None:
    lines = iter(output.splitlines())
    for line in expected:
        parts = re.split(rf"{TIME}|\.\.", line.strip())
        pattern = ".*".join(map(re.escape, parts))
        is_printed = any(re.fullmatch(pattern, it.strip()) for it in lines)
        assert is_printed, f"{line!r} is missing in:\n{output}"


@pytest.mark.timeout(GUIDE_SECONDS_MAX + 120)
def test_the_guide_leads_to_enforcement_and_back(tmp_path: Path) -> None:
    with empty_postgres() as (postgres_programs, port):
        guide = (
            GUIDE.read_text()
            .replace("127.0.0.1:5432", f"127.0.0.1:{port}")
            .replace("127.0.0.1:6543", f"{GATEWAY_HOST}:{free_port()}")
            .replace("127.0.0.1:9187", f"{GATEWAY_HOST}:{free_port()}")
        )
        script, expected = script_and_outputs(guide)
        outputs = run(script, tmp_path, postgres_programs).split(SEPARATOR)[1:]
        assert len(outputs) == len(expected)
        assert any(expected)
        for lines, output in zip(expected, outputs):
            assert_printed(lines, output)
        with psycopg.connect(host="127.0.0.1", port=port, user="postgres") as server:
            roles = server.execute("select rolname from pg_roles where rolname !~ '^pg_'")
            assert roles.fetchall() == [("postgres",)]
