"""The kinds of locks, and the exceptions that are raised when a lock is not available."""

import contextvars
import gc
import os
import re
import shutil
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
from ports import free_port

import lockd

if TYPE_CHECKING:
    from pathlib import Path

    from conftest import Cell


def test_a_lock_has_a_token_that_rises_and_a_ticket(client: lockd.Client) -> None:
    with client.lock("orders/42", wait=5) as first:
        first.check()
        assert first.name == "orders/42"
        assert first.ticket.startswith("lk1.")
    with client.lock("orders/42") as second:
        assert second.token > first.token
    with pytest.raises(lockd.LockLost, match="orders/42: it was released"):
        first.check()


def test_a_lock_that_is_taken_is_not_available(client: lockd.Client, other: lockd.Client) -> None:
    with client.lock("taken"):
        with pytest.raises(lockd.NotAvailable, match='lock "taken" is held by session'):
            other.lock("taken", wait=0).acquire()
        with pytest.raises(lockd.TimedOut, match="taken did not become free within 50ms") as caught:
            other.lock("taken", wait=0.05).acquire()
        assert isinstance(caught.value, (TimeoutError, lockd.DefiniteError))
    other.lock("taken", wait=0).acquire().release()


def test_a_lock_without_a_block_is_held_until_it_is_released(
    client: lockd.Client, other: lockd.Client
) -> None:
    lock = client.lock("loose").acquire()
    with pytest.raises(lockd.NotAvailable):
        other.lock("loose", wait=0).acquire()
    lock.release()
    lock.release()  # nothing is left to give back
    other.lock("loose", wait=0).acquire()
    contextvars.Context().run(other.lock("forgotten").acquire)
    gc.collect()
    with pytest.raises(lockd.TimedOut):
        client.lock("forgotten", wait=0.5).acquire()


@pytest.mark.parametrize("options", [{"wait": 5}, {"wait": 0}, {"shared": True, "wait": 5}])
def test_a_request_for_a_lock_that_nothing_can_release_names_the_cause(
    client: lockd.Client, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    contextvars.Context().run(lambda: client.all_of(["first", "second"]).acquire())
    assert "lock first stays held" in caplog.text
    with pytest.raises(lockd.Deadlock, match=r"lock second .* call `release\(\)`"):
        client.lock("second", **options).acquire()


def test_a_request_waits_for_a_lock_that_can_still_end(
    client: lockd.Client, caplog: pytest.LogCaptureFixture
) -> None:
    context = contextvars.Context()
    lock = context.run(client.lock("by-result").acquire)
    acquisition = client.lock("by-acquisition")
    context.run(acquisition.acquire)
    for name, releaser in [("by-result", lock), ("by-acquisition", acquisition)]:
        with pytest.raises(lockd.NotAvailable):
            client.lock(name, wait=0).acquire()
        releaser.release()
        client.lock(name, wait=0).acquire().release()
    assert "stays held" not in caplog.text
    for name, first, second in [
        ("limited", {"at_most": 0.2}, {}),
        ("shared", {"shared": True}, {"shared": True}),
        ("reentrant", {"owner": "job", "reentries": 2}, {"owner": "job", "reentries": 2}),
    ]:
        context.run(client.lock(name, **first).acquire)
        context.run(client.lock(name, wait=30, **second).acquire)


def test_a_lock_that_a_finalizer_has_released_can_be_taken_again(client: lockd.Client) -> None:
    class Owner:
        def __init__(self) -> None:
            self.lock, self.cycle = client.lock("owned").acquire(), self

        def __del__(self) -> None:
            self.lock.release(wait=False)

    contextvars.Context().run(Owner)
    gc.collect()
    client.lock("owned", wait=30).acquire().release()


def test_readers_share_and_a_writer_does_not(client: lockd.Client, other: lockd.Client) -> None:
    with client.lock("report", shared=True), other.lock("report", shared=True, wait=0):
        with pytest.raises(lockd.NotAvailable):
            other.lock("report", wait=0).acquire()


def test_a_semaphore_has_so_many_permits(client: lockd.Client) -> None:
    with client.semaphore("workers", 2) as one, client.semaphore("workers", 2) as two:
        assert {one.slot, two.slot} == {0, 1}
        with pytest.raises(lockd.NotAvailable):
            client.semaphore("workers", 2, wait=0).acquire()


def test_all_of_several_are_held_together(client: lockd.Client, other: lockd.Client) -> None:
    with client.all_of(["account/1", "account/2"], shared=["rates"]) as lock:
        assert set(lock.tokens) == {"account/1", "account/2", "rates"}
        assert len(lock.ticket.split()) == 3
        other.lock("rates", shared=True, wait=0).acquire().release()
        with pytest.raises(lockd.NotAvailable):
            other.all_of(["account/2", "account/3"], wait=0).acquire()


def test_any_of_several_is_the_first_that_is_free(client: lockd.Client) -> None:
    with client.lock("gpu/0"), client.any_of(["gpu/0", "gpu/1"]) as lock:
        assert lock.name == "gpu/1"


def test_an_owner_can_hold_a_lock_more_than_once(client: lockd.Client) -> None:
    with client.lock("nested", owner="worker", reentries=2) as outer:
        with client.lock("nested", owner="worker", reentries=2, wait=0) as inner:
            assert inner.token == outer.token
        outer.check()


def test_of_two_owners_who_would_wait_for_each_other_one_is_refused(client: lockd.Client) -> None:
    both = threading.Barrier(2)

    def is_granted(own: str, other: str) -> bool:
        with client.lock(own, owner=own):
            both.wait()
            try:
                client.lock(other, owner=own).acquire().release()
            except lockd.Deadlock:
                return False
            return True

    with ThreadPoolExecutor() as threads:
        assert sorted(threads.map(is_granted, "ab", "ba")) == [False, True]


def test_what_is_not_allowed_is_an_invalid_argument(cell: Cell, client: lockd.Client) -> None:
    with pytest.raises(lockd.InvalidArgument):
        client.lock("").acquire()
    with pytest.raises(ValueError, match="'ab' is one name"):
        client.all_of("ab")
    with pytest.raises(ValueError, match="-1"):
        client.lock("a", wait=-1).acquire()
    with pytest.raises(lockd.InvalidArgument, match="`ttl` is 100ms: it must lie in"):
        lockd.connect(cell.config, ttl=0.1)
    with pytest.raises(TypeError, match="wiat"):
        client.lock("a", wiat=1).acquire()  # type: ignore[call-arg]


def test_an_acquisition_is_for_one_block_at_a_time(client: lockd.Client) -> None:
    acquisition = client.lock("twice")
    for _ in range(2):
        with acquisition:
            pass
    with acquisition, pytest.raises(RuntimeError, match="again for each"):
        acquisition.__enter__()


def test_what_the_block_raises_is_not_hidden_by_the_release(client: lockd.Client) -> None:
    with pytest.raises(KeyError), client.lock("failing"):
        client.close()
        raise KeyError
    with pytest.raises(lockd.DefiniteError, match="closed"):
        client.lock("failing").acquire()


def test_a_configuration_that_is_missing_is_named() -> None:
    with pytest.raises(lockd.DefiniteError, match=r"cannot read /nowhere/client\.toml"):
        lockd.Client("/nowhere/client.toml")


def test_a_client_goes_on_with_a_configuration_that_is_read_again(
    cell: Cell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(cell.config.parent, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    with lockd.connect("client.toml") as client, client.lock("reloaded") as lock:
        monkeypatch.chdir("/")
        client.reload()
        (tmp_path / "client.toml").unlink()
        with pytest.raises(lockd.DefiniteError, match="cannot read"):
            client.reload()
        client.lock("another").acquire().release()
        lock.check()


def test_operators_see_what_a_client_says_of_itself(
    cell: Cell, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings: dict[str, Any] = {"description": "nightly import", "labels": {"team": "billing"}}
    with lockd.connect(cell.config, **settings), lockd.connect(cell.config):
        # Empty `sys.argv`, as in a program that embeds Python.
        monkeypatch.setattr(sys, "argv", [])
        with lockd.connect(cell.config):
            sessions = cell.operate("sessions", "--json")
    assert "nightly import" in sessions
    assert "billing" in sessions
    assert f"pytest[{os.getpid()}] on {socket.gethostname()}" in sessions
    assert f"python[{os.getpid()}]" in sessions


def test_a_cell_out_of_reach_is_worth_another_try(cell: Cell, tmp_path: Path) -> None:
    shutil.copytree(cell.config.parent, tmp_path, dirs_exist_ok=True)
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", free_port()))
        nodes = f'nodes = ["127.0.0.1:{silent.getsockname()[1]}"]'
        config = tmp_path / "client.toml"
        config.write_text(re.sub(r"nodes = \[[^]]*\]", nodes, config.read_text()))
        with pytest.raises(lockd.RetryError, match="no node of the cell could be reached"):
            lockd.connect(config, connect_timeout=0.2)
