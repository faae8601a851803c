"""How a program is notified that it has lost its lock."""

from __future__ import annotations

import asyncio
import threading
from queue import Queue
from typing import TYPE_CHECKING

import pytest

import lockd

if TYPE_CHECKING:
    from conftest import Cell


def test_a_lock_that_an_operator_breaks_is_lost(cell: Cell, client: lockd.Client) -> None:
    told: Queue[str] = Queue()
    with client.lock("broken") as lock:
        lock.lost.add_callback(told.put)
        assert not lock.lost.is_set()
        assert not lock.lost.wait(0.05)
        threading.Thread(target=cell.break_lock, args=["broken"]).start()
        assert lock.lost.wait(timeout=30)
        assert lock.lost.is_set()
        with pytest.raises(lockd.LockLost, match="lock broken: broken by an operator: maintenance"):
            lock.check()
    assert told.get(timeout=30) == lock.lost.reason == "broken by an operator: maintenance"


def test_the_end_of_a_block_says_that_another_client_may_have_had_the_lock(
    cell: Cell, client: lockd.Client
) -> None:
    with pytest.raises(lockd.LockLost), client.lock("moved") as lock:
        cell.break_lock("moved", "--now")
        lock.lost.wait()


def test_a_release_is_no_loss(client: lockd.Client) -> None:
    told: list[str] = []
    longest = threading.TIMEOUT_MAX
    lock = client.lock("given back").acquire()
    lock.lost.add_callback(told.append)
    waiting = threading.Thread(target=lambda: told.append(f"lost: {lock.lost.wait(longest)}"))
    waiting.start()
    lock.release()
    waiting.join(timeout=30)
    assert told == ["lost: False"]
    assert not lock.lost.is_set()


def test_a_task_can_wait_for_the_loss(cell: Cell, client: lockd.Client) -> None:
    async def hold() -> str | None:
        async with client.lock("watched") as lock:
            breaking = asyncio.to_thread(cell.break_lock, "watched")
            reason, _ = await asyncio.gather(lock.lost, breaking)
            return reason

    assert asyncio.run(hold()) == "broken by an operator: maintenance"
