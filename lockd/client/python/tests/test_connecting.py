"""The first callers of a client, which share one attempt to connect."""

import asyncio
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from test_processes import in_child

import lockd
from lockd._sessions import Sessions
from lockd._waiting import wait

if TYPE_CHECKING:
    from collections.abc import Iterator

    from conftest import Cell

# Lets all greenlets begin to wait for the connection, and then kills the first one.
BURST = """
import importlib, resource, sys, warnings
warnings.simplefilter("ignore")
config, library, moment, unpatched = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
green = importlib.import_module(library)

def patch_at(now):
    if now == moment:
        is_gevent = library == "gevent"
        patch = __import__("gevent.monkey").monkey.patch_all if is_gevent else green.monkey_patch
        patch(**({unpatched: False} if unpatched else {}))

patch_at("start")
import lockd
client = lockd.Client(config, ttl=60, connect_timeout=60, request_timeout=60)
patch_at("created")

def ship(order):
    with client.lock(f"burst/{library}/{moment}/{unpatched}/{order}", wait=0):
        return 1

first, *others = [green.spawn(ship, order) for order in range(101)]
green.sleep(0)
first.kill()
print(sum(it.get() if library == "gevent" else it.wait() for it in others))
"""


@contextmanager
def outage(cell: Cell) -> Iterator[None]:
    cell.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        cell.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize(
    "variant",
    [
        ["gevent", "start", ""],
        ["gevent", "created", ""],
        ["gevent", "start", "thread"],
        ["eventlet", "start", ""],
        ["eventlet", "created", ""],
    ],
    ids="-".join,
)
def test_a_burst_of_greenlets_needs_few_files_and_survives_its_first_caller(
    cell: Cell, variant: list[str]
) -> None:
    command = [sys.executable, "-c", BURST, cell.config, *variant]
    assert subprocess.check_output(command, text=True, timeout=100) == "100\n"


def test_threads_and_event_loops_open_one_session(cell: Cell) -> None:
    client = lockd.Client(cell.config, ttl=60, connect_timeout=60, description="many callers")
    start = threading.Barrier(16)

    def call(number: int) -> None:
        start.wait()
        _ = asyncio.run(client.awho("burst")) if number % 2 else client.who("burst")

    # The mock keeps its arguments, so a surplus session would stay open.
    with mock.patch.object(Sessions, "_keep", autospec=True, side_effect=vars(Sessions)["_keep"]):
        with ThreadPoolExecutor(start.parties) as threads:
            list(threads.map(call, range(start.parties)))
        assert cell.operate("sessions", "--wide").count("many callers") == 1
    client.close()


def test_callers_share_a_failure_and_the_next_one_tries_again(cell: Cell) -> None:
    client = lockd.Client(cell.config, connect_timeout=0.2)
    connect = client._sessions._connect  # noqa: SLF001 (a caller that has joined, but not resumed)
    with outage(cell):
        suspended = connect()
        with pytest.raises(lockd.RetryError) as first:
            client.who("shared")
        # A timeout of zero polls once, so this caller does not wait again.
        with pytest.raises(lockd.RetryError) as second:
            wait(suspended, 0)
        assert str(second.value) == str(first.value)
        assert second.value is not first.value

        suspended = connect()
        with pytest.raises(lockd.RetryError):
            client.who("shared")
        with pytest.raises(TimeoutError):
            wait(connect(), 0)


def test_a_blocking_call_finishes_the_attempt_of_its_own_event_loop(cell: Cell) -> None:
    client = lockd.Client(cell.config, connect_timeout=60)

    async def main() -> None:
        with outage(cell):
            task = asyncio.ensure_future(client.awho("mixed"))
            await asyncio.wait([task], timeout=0.05)
        assert client.who("mixed") is None
        assert await task is None

    asyncio.run(main())
    client.close()


def test_a_child_does_not_join_the_attempt_of_its_parent(cell: Cell) -> None:
    client = lockd.Client(cell.config, connect_timeout=60)
    suspended = client._sessions._connect()  # noqa: SLF001 (a caller that has not resumed)
    in_child(lambda: (client.who("forked"), client.close()))
    wait(wait(suspended).close())


def test_an_unreachable_cell_is_logged_once(cell: Cell, caplog: pytest.LogCaptureFixture) -> None:
    client = lockd.Client(cell.config, connect_timeout=0.1)
    with outage(cell):
        with pytest.raises(lockd.RetryError):
            asyncio.run(client.awho("unreachable"))
        with pytest.raises(lockd.RetryError):
            client.who("unreachable")
    (record,) = [it for it in caplog.messages if it.startswith("cannot reach the lockd cell")]
    assert "127.0.0.1" in record
