"""The lowest supported version of each library."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import redis
import sqlalchemy

import lockd
from lockd._libraries import LOWEST


def test_the_declared_versions_are_the_tested_ones() -> None:
    pinned = Path(__file__).with_name("requirements-lowest.txt").read_text().lower()
    found = re.findall(r"^([\w-]+?)(?:-binary)?==(\d+)\.(\d+)", pinned, re.MULTILINE)
    assert {name.replace("-", "_"): tuple(map(int, it)) for name, *it in found} == LOWEST


def test_an_older_library_is_refused(lockd_cell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlalchemy, "__version__", "1.4.54")
    monkeypatch.setattr(redis, "VERSION", (4, 5, 0))
    with pytest.raises(lockd.InvalidArgument, match=r"sqlalchemy 1\.4: upgrade it to 2\.0"):
        lockd.fence(sqlalchemy.create_engine("sqlite://"))
    with lockd_cell.client().lock("job") as lock:
        with pytest.raises(lockd.InvalidArgument, match=r"redis 4\.5: upgrade it to 4\.6"):
            lock.fenced(redis.ConnectionPool())


@pytest.mark.parametrize("module", ["lockd.django", "lockd.psycopg"])
def test_a_library_that_is_imported_lazily_is_accepted(module: str) -> None:
    source = f"import importlib; importlib.import_module({module!r})"
    subprocess.run([sys.executable, "-X", "lazy_imports=all", "-c", source], check=True)
