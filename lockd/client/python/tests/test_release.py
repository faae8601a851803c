"""A release that does not wait for the cell's confirmation."""

import asyncio
import os
import signal
from typing import TYPE_CHECKING

import pytest
import sqlalchemy
from libraries import PATIENCE

import lockd

if TYPE_CHECKING:
    from conftest import Cell


def test_it_returns_while_the_cell_is_paused(
    cell: Cell, client: lockd.Client, other: lockd.Client
) -> None:
    names = ["unawaited/call", "unawaited/task", "unawaited/block"]
    first, second = (client.lock(name).acquire() for name in names[:2])
    try:
        with client.lock(names[2], wait_for_release=False):
            cell.process.send_signal(signal.SIGSTOP)
            os.waitpid(cell.process.pid, os.WUNTRACED)
        first.release(wait=False)
        asyncio.run(second.arelease(wait=False))
    finally:
        cell.process.send_signal(signal.SIGCONT)
    other.all_of(names, wait=PATIENCE).acquire().release()


def test_it_precedes_the_next_acquisition_and_the_close(
    client: lockd.Client, other: lockd.Client
) -> None:
    for _ in range(50):
        with client.lock("unawaited/again", wait=0, wait_for_release=False):
            pass
    client.close()
    assert other.who("unawaited/again") is None


def test_it_follows_an_open_transaction(lockd_cell: lockd.testing.Cell) -> None:
    client, engine = lockd_cell.client(), lockd.fence(sqlalchemy.create_engine("sqlite://"))
    lock = client.lock("job").acquire()
    with lock.lend(), engine.begin() as connection:
        connection.exec_driver_sql("create table jobs (id)")
        connection.exec_driver_sql("delete from jobs")
        lock.release(wait=False)
        with pytest.raises(lockd.NotAvailable):
            client.any_of(["job"], wait=0).acquire()
    client.lock("job", wait=0).acquire().release()
    engine.dispose()


def test_it_reports_a_known_loss(lockd_cell: lockd.testing.Cell) -> None:
    with pytest.raises(lockd.LockLost), lockd_cell.client().lock("job", wait_for_release=False):
        lockd_cell.lose("job")
