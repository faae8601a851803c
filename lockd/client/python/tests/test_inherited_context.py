"""Interpreters whose threads inherit their creator's context, as free-threaded ones do."""

import subprocess
import sys

import pytest

OWN_THREADS = """
import logging, queue, sqlalchemy, lockd
from lockd import _overdue

_overdue.DEFERRED_SECONDS_MAX = 0
engine = lockd.fence(sqlalchemy.create_engine("sqlite://"))
results = queue.Queue()

def query(_):
    try:
        with engine.connect() as db:
            results.put(db.exec_driver_sql("select 'ran'").scalar())
    except lockd.Error as error:
        results.put(type(error).__name__)

logging.getLogger("lockd").addFilter(query)
with lockd.testing.Cell() as cell, lockd.without_locks():
    client = cell.client()
    with engine.begin() as db:
        with client.lock("overdue"):
            db.exec_driver_sql("create table jobs (id)")
            db.exec_driver_sql("delete from jobs")
        print(results.get(timeout=60))
    lock = client.lock("lost").acquire()
    lock.lost.add_callback(query)
    cell.lose("lost")
    print(results.get(timeout=60))
"""


def python(source: str, *, inherits: bool) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-X", f"thread_inherit_context={inherits:d}", "-c", source]
    return subprocess.run(command, check=True, capture_output=True, text=True)


@pytest.mark.parametrize("inherits", [False, True])
@pytest.mark.parametrize(
    "source",
    [
        "import lockd, sqlalchemy; lockd.fence(sqlalchemy.create_engine('sqlite://'))",
        "import lockd.django",
        "import lockd.psycopg",
    ],
)
def test_a_wrapped_pool_warns_if_threads_inherit_contexts(source: str, inherits: bool) -> None:
    assert ("thread_inherit_context=0" in python(source, inherits=inherits).stderr) == inherits


def test_log_handlers_and_loss_callbacks_inherit_no_context() -> None:
    assert python(OWN_THREADS, inherits=True).stdout.split() == ["NoLock", "NoLock"]
