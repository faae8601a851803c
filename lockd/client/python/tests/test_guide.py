"""Follows the tutorial on private servers, then the pages that continue it, and checks the output.

A Python or TOML block is appended to the file in its first line, and a shell block is run. A text
block lists lines that the shell block before it must print, in that order; `..` matches any text.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psycopg
import pytest
from databases import empty_mariadb, empty_postgres
from ports import free_port
from programs import program

DOCS = Path(__file__).parents[4] / "docs"

# Bounds the whole guide on a loaded machine.
GUIDE_SECONDS_MAX = 400

# The gateway's ports are unbound while it restarts. No outgoing connection takes them on this
# address.
GATEWAY_HOST = "127.0.0.77"

TIME = r"\d{4}-\d\d-\d\d.\d\d:\d\d:\d\d"
SEPARATOR = "=== next block\n"
SHELL_BLOCK = re.compile(r"```sh\n.*?```", re.DOTALL)

# Python's page shows only the changes to a Django project. These blocks supply and run the rest.
DJANGO_PROJECT = """
```python
# settings.py
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"NAME": "shop", "USER": "app"}}
```
```python
# shop/models.py
from django.db import models
class Order(models.Model):
    shipped = models.BooleanField()
    class Meta:
        db_table = "orders"
```
"""
DJANGO_DRILL = """
```sh
gateway drill ship-all -- python -m django ship_all --settings settings
```
```text
REFUSED: UPDATE "orders" ..
```
"""

# The tutorial only describes these steps. Without a terminal the second start is silent, and the
# tutorial's count of rows shows that it was skipped.
SECOND_START = """
```sh
lockd once nightly --cron '0 3 * * *' --login DATABASE_URL -- sh job.sh
```
"""
WITHOUT_LOGIN = """
```sh
gateway drill nightly -- lockd once nightly --cron '0 3 * * *' -- sh job.sh || echo "exit code $?"
```
```text
NOT FENCED: ..
exit code 1
```
"""
UNINSTALLED = """
```text
..uninstalled..
```
"""
DROP_THE_EXAMPLE = """
```sh
psql -q postgresql://postgres@127.0.0.1:5432/postgres -c "drop database shop" -c "drop role app"
```
"""


def tutorial(*, on_mariadb: bool) -> tuple[str, str]:
    """Return the tutorial's steps before its clean-up, and that clean-up."""
    text, appendix = (DOCS / "guide.md").read_text().split("## With MariaDB or MySQL")
    for heading, described in ("## 4. ", SECOND_START), ("## 5. ", WITHOUT_LOGIN):
        assert heading in text
        text = text.replace(heading, described + heading)
    if on_mariadb:
        replaced = [it for it in SHELL_BLOCK.findall(text) if re.search("psql|--postgres", it)]
        replacements = SHELL_BLOCK.findall(appendix)
        assert len(replaced) == len(replacements)
        for old, new in zip(replaced, replacements, strict=True):
            text = text.replace(old, new)
        text = text.replace("--login DATABASE_URL", "--login DB_USER")
    steps, cleaning = text.split("## 6. Clean up")
    return steps, cleaning + UNINSTALLED


def python_section(heading: str) -> str:
    """Return one subsection of Python's page."""
    _, section = (DOCS / "clients/python.md").read_text().split(f"### {heading}\n")
    return section.partition("\n##")[0]


def script_and_outputs(guide: str) -> tuple[str, list[list[str]]]:
    """Return the guide as a script, and the lines that each of its shell blocks must print."""
    script = "set -euo pipefail\n"
    outputs: list[list[str]] = []
    for language, block in re.findall(r"```(\w+)\n(.*?)```", guide, re.DOTALL):
        if language == "text":
            outputs[-1] += block.splitlines()
        elif language != "sh":
            name = block.partition("\n")[0].removeprefix("# ")
            script += f"mkdir -p {Path(name).parent}\n"
            script += f"cat >>{name} <<'END_OF_FILE'\n{block}END_OF_FILE\n"
        # The programs and the package are already built.
        elif not block.startswith("cargo build"):
            script += f"printf '{SEPARATOR}'\n{block}"
            outputs.append([])
    return script, outputs


def run(script: str, directory: Path, *programs: Path) -> str:
    """Run a script that must succeed, end the servers that it leaves, and return its output."""
    ours = [Path(program(name)).resolve().parent for name in ("lockd", "gateway")]
    path = [*ours, Path(sys.executable).parent, *programs, os.environ["PATH"]]
    environment = os.environ | {"PATH": os.pathsep.join(map(str, path)), "PYTHONUNBUFFERED": "1"}
    environment.pop("LOCKD_CONFIG", None)
    # It is noon in this zone, so all starts of the nightly job belong to the same tick.
    environment["TZ"] = f"NOON{time.gmtime().tm_hour - 12:+d}"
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
        subprocess.run(["gateway", "dev", "--stop"], cwd=directory, env=environment, check=False)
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


def follow(guide: str, directory: Path, *programs: Path) -> None:
    """Run a guide with free ports for its gateway, and assert that it prints what it promises."""
    gateway = free_port()
    script, expected = script_and_outputs(
        # Each drill waits for a whole lease.
        guide.replace("lockd.Client()", "lockd.Client(ttl=3)")
        .replace("--background", "--background --listen 127.0.0.1:6543")
        .replace('HOST="127.0.0.1", PORT=6543', f'HOST="{GATEWAY_HOST}", PORT={gateway}')
        .replace("127.0.0.1 -p 6543", f"{GATEWAY_HOST} -p {gateway}")
        .replace("127.0.0.1 -P 6543", f"{GATEWAY_HOST} -P {gateway}")
        .replace("127.0.0.1:6543", f"{GATEWAY_HOST}:{gateway}")
        .replace("127.0.0.1:9543", f"{GATEWAY_HOST}:{free_port()}")
    )
    outputs = run(script, directory, *programs).split(SEPARATOR)[1:]
    assert len(outputs) == len(expected)
    assert any(expected)
    for lines, output in zip(expected, outputs, strict=True):
        assert_printed(lines, output)


@pytest.mark.timeout(GUIDE_SECONDS_MAX + 120)
def test_the_pages_lead_to_a_refused_write_a_strict_table_and_back(tmp_path: Path) -> None:
    guide, cleaning = tutorial(on_mariadb=False)
    guide += python_section("With SQLAlchemy")
    guide += DJANGO_PROJECT + python_section("With Django") + DJANGO_DRILL
    strict = (DOCS / "gateway/strict.md").read_text()
    # The page's first installation must fail.
    strict = strict.replace('"$ADMIN_URL"\n', '"$ADMIN_URL" && exit 1\n', 1)
    guide += cleaning + strict + DROP_THE_EXAMPLE
    with empty_postgres() as (programs, port):
        follow(guide.replace("127.0.0.1:5432", f"127.0.0.1:{port}"), tmp_path, programs)
        with psycopg.connect(host="127.0.0.1", port=port, user="postgres") as server:
            roles = server.execute("select rolname from pg_roles where rolname !~ '^pg_'")
            assert roles.fetchall() == [("postgres",)]


@pytest.mark.timeout(GUIDE_SECONDS_MAX + 120)
def test_the_tutorial_leads_to_a_refused_write_and_back_on_mariadb(tmp_path: Path) -> None:
    steps, cleaning = tutorial(on_mariadb=True)
    service = python_section("With SQLAlchemy").replace("postgresql+psycopg", "mysql+pymysql")
    guide = steps + service + cleaning
    with empty_mariadb() as port:
        root = ["mariadb", "--no-defaults", "-h", "127.0.0.1", "-P", str(port), "-u", "root"]
        subprocess.run([*root, "-e", "set password = password('secret')"], check=True)
        follow(re.sub(r"(?<=[ :])3306\b", str(port), guide), tmp_path)
        left = "show databases like 'fence'; select user from mysql.user where user like 'fence%'"
        assert subprocess.check_output([*root, "-psecret", "-e", left]) == b""
    files_left = {it.name for it in tmp_path.iterdir()} - {"bytecode", "shell.log"}
    assert files_left == {"job.sh", "ship.py"}


def test_each_message_of_the_troubleshooting_page_is_in_the_source() -> None:
    page = (DOCS / "troubleshooting.md").read_text()
    symptoms = " ".join(re.findall(r"^\|(.*?)\|", page, re.MULTILINE))
    quoted = re.findall(r"`(.*?)`", symptoms)
    assert quoted
    directories = ["gateway/src", "gateway/core/src", "gateway/fence/src"]
    directories += [f"gateway/{it}/src" for it in ("http", "mysql", "postgres", "redis")]
    directories += ["lockd/src", "lockd/client/src", "lockd/runtime/src"]
    files = [file for it in directories for file in (DOCS.parent / it).rglob("*.rs")]
    files += (DOCS.parent / "lockd/client/python/src").rglob("*.py")
    # Join the lines of string literals, in Rust's form and in Python's.
    source = re.sub(r'\\\n\s*|"\n\s*f?"', "", "".join(it.read_text() for it in files))
    assert [it for it in quoted if it not in source] == []
