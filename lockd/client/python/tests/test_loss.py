"""How a program is notified that it has lost its lock."""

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


@pytest.mark.parametrize("is_forked", [False, True])
def test_a_loss_is_logged_and_a_blocked_handler_delays_no_request(
    cell: Cell, *, is_forked: bool
) -> None:
    source = f"""
import logging, os, threading, warnings
warnings.simplefilter("ignore", DeprecationWarning)
if {is_forked} and os.fork():
    os._exit(os.wait()[1] != 0)
logged, done = threading.Event(), threading.Event()
class Blocking(logging.Handler):
    def emit(self, record):
        print(record.name, record.levelname, record.getMessage())
        logged.set()
        done.wait()
logging.getLogger().addHandler(Blocking())
with client.lock("logged"):
    print("held", flush=True)
    assert logged.wait(60)
done.set()
for thread in set(threading.enumerate()) - set([threading.current_thread()]):
    thread.join()
"""
    (line,) = output_after_break(cell, source, "logged").splitlines()
    assert line.startswith("lockd.client WARNING lost a lock: locks=logged token=")


@pytest.mark.parametrize(("setup", "lines"), [("", 0), ("logging.basicConfig()", 1)])
def test_a_program_that_ends_at_a_loss_prints_it_only_if_it_has_set_up_logging(
    cell: Cell, setup: str, lines: int
) -> None:
    source = f"""
import logging
{setup}
with client.lock("last") as lock:
    print("held", flush=True)
    lock.lost.wait()
"""
    assert len(output_after_break(cell, source, "last").splitlines()) == lines


def output_after_break(cell: Cell, source: str, name: str) -> str:
    with cell.python(source) as process:
        assert process.stdout
        assert process.stdout.readline() == "held\n"
        cell.break_lock(name)
        output, _ = process.communicate(timeout=90)
        assert process.returncode == 0, output
        return output
