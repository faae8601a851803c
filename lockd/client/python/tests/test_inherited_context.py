"""Interpreters whose threads inherit their creator's context, as free-threaded ones do."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("inherits", [False, True])
@pytest.mark.parametrize(
    "source",
    [
        "import lockd, sqlalchemy; lockd.fence(sqlalchemy.create_engine('sqlite://'))",
        "import lockd.django",
        "import lockd.psycopg",
    ],
)
def test_a_wrapped_pool_refuses_threads_that_inherit_contexts(source: str, inherits: bool) -> None:
    command = [sys.executable, "-X", f"thread_inherit_context={inherits:d}", "-c", source]
    ended = subprocess.run(command, check=False, capture_output=True, text=True)
    assert ended.returncode == int(inherits), ended.stderr
    assert ("thread_inherit_context=0" in ended.stderr) == inherits
