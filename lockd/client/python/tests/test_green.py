"""Programs whose threads are greenlets of gevent or eventlet."""

from __future__ import annotations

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
