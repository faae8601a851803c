"""A cell for all tests, clients of it, and databases behind gateways."""

import functools
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import databases
import pymysql
import pytest
from ports import free_port
from programs import program

import lockd
from lockd import _context

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path
from subprocess import PIPE, STDOUT, Popen


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--pymysql-as-mysqldb",
        action="store_true",
        help="replace mysqlclient in the whole process, as Django needs in order to use PyMySQL",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--pymysql-as-mysqldb"):
        pymysql.install_as_MySQLdb()
        # PyMySQL 1.0 imitates a mysqlclient that is too old for Django.
        pymysql.version_info = max(pymysql.version_info, (1, 4, 3))


@dataclass
class Cell:
    """A running cell."""

    directory: Path
    process: Popen[str]

    @property
    def config(self) -> Path:
        return self.directory / "client/client.toml"

    def operate(self, *arguments: str) -> str:
        """Run `lockd` as an operator."""
        command = [program("lockd"), *arguments, f"--config={self.directory}/operator/client.toml"]
        return subprocess.run(command, check=True, stdout=PIPE, text=True).stdout

    def break_lock(self, name: str, *flags: str) -> None:
        self.operate("break", name, "--reason=maintenance", *flags)

    @contextmanager
    def python(self, source: str) -> Iterator[Popen[str]]:
        """Run a program that has a `client`."""
        settings = "ttl=600, request_timeout=600"
        source = f"import lockd\nclient = lockd.connect({str(self.config)!r}, {settings})\n{source}"
        command = [sys.executable, "-c", source]
        with Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True) as process:
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture(autouse=True)
def empty_context() -> None:
    """Drop the locks that an earlier test has not released, and the mark that Django has set."""
    _context._BOUND.set(())  # noqa: SLF001
    _context._IS_MARKED.set(False)  # noqa: SLF001
    _context.mark_while(bool)


@pytest.fixture(scope="session")
def cell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cell]:
    directory = tmp_path_factory.mktemp("cell")
    # One node takes the least CPU time. The Rust client inside the package is tested with three.
    init = [program("lockd"), "init", str(directory / "cell"), f"--address=127.0.0.1:{free_port()}"]
    subprocess.run(init, check=True, capture_output=True)
    command = [program("lockd"), "dev", "--dir", str(directory / "cell")]
    log = (directory / "log").open("w")
    with log, Popen(command, stdout=PIPE, stderr=log, text=True) as process:
        assert process.stdout
        is_ready = any(line == "ready\n" for line in process.stdout)
        assert is_ready, (directory / "log").read_text()
        yield Cell(directory / "cell", process)
        process.terminate()


@pytest.fixture(scope="session")
def servers(cell: Cell) -> Iterator[Callable[[str], databases.Server]]:
    """Return a function that starts "postgres", "mariadb" or "redis" at its first use."""
    with ExitStack() as running:
        yield functools.cache(
            lambda kind: running.enter_context(getattr(databases, kind)(cell.directory))
        )


@pytest.fixture
def client(cell: Cell) -> Iterator[lockd.Client]:
    with lockd.connect(cell.config, ttl=60) as client:
        yield client


@pytest.fixture
def other(cell: Cell) -> Iterator[lockd.Client]:
    with lockd.connect(cell.config, ttl=60, description="the other") as client:
        yield client
