"""Programs whose threads are greenlets of gevent or eventlet."""

import sys
from pathlib import Path
from subprocess import PIPE, Popen
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from conftest import Cell

WORKER = Path(__file__).with_name("green_worker.py")


@pytest.mark.parametrize("unpatched", ["", "select"])
@pytest.mark.parametrize("moment", ["start", "imported", "connected"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_a_green_program_yields_under_its_lock_logs_the_loss_and_ends(
    cell: Cell, library: str, moment: str, unpatched: str
) -> None:
    command = [sys.executable, WORKER, cell.config, library, moment, unpatched]
    with Popen(command, stdout=PIPE, text=True) as process:
        try:
            assert process.stdout
            cell.break_lock(process.stdout.readline().strip())
            assert process.stdout.read().splitlines() == ["lost a lock", "released"]
            assert process.wait() == 0
        finally:
            process.kill()


LATE_READER = """
from gevent import monkey
monkey.patch_all()
import contextlib, logging, sys, time, lockd
logging.basicConfig(stream=sys.stdout, format="%(created)f %(message)s")
client = lockd.connect(sys.argv[1], ttl=60, connect_timeout=60, request_timeout=60)
with contextlib.suppress(lockd.LockLost), client.lock("late-record") as lock:
    print("late-record", flush=True)
    while not lock.lost.is_set():
        time.sleep(0.01)
    time.sleep(1)
    print(time.time())
    lock.check()
"""


def test_a_queued_record_has_the_time_of_its_event(cell: Cell) -> None:
    with Popen([sys.executable, "-c", LATE_READER, cell.config], stdout=PIPE, text=True) as process:
        try:
            assert process.stdout
            cell.break_lock(process.stdout.readline().strip())
            before_logging, record = process.stdout.read().splitlines()
            created, text = record.split(" ", 1)
            assert text.startswith("lost a lock")
            assert float(created) < float(before_logging)
        finally:
            process.kill()
