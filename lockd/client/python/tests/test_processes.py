"""Threads, signals, forks and the end of a program."""

import ctypes
import multiprocessing
import multiprocessing.util
import os
import signal
import threading
import time
import traceback
import warnings
from typing import TYPE_CHECKING

import billiard.pool
import pytest
from celery.concurrency.prefork import process_destructor

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from conftest import Cell

# The tests' timeout in seconds, shorter than any timeout with which the cell or the client would
# end the tested behaviour by itself.
PATIENCE = 60


def test_other_threads_run_while_one_waits(client: lockd.Client, other: lockd.Client) -> None:
    tokens: list[int] = []

    def work() -> None:
        with client.lock("threads") as lock:
            tokens.append(lock.token)

    with other.lock("threads"):
        threads = [threading.Thread(target=work) for _ in range(20)]
        for thread in threads:
            thread.start()
        assert not tokens
    for thread in threads:
        thread.join()
    assert tokens == sorted(set(tokens))
    assert len(tokens) == len(threads)


def test_a_program_that_keeps_the_interpreter_busy_keeps_its_locks(cell: Cell) -> None:
    with lockd.connect(cell.config, ttl=6) as client, client.lock("busy") as lock:
        # Unlike `time.sleep`, this call keeps the GIL, so no other Python thread runs.
        ctypes.PyDLL(None).sleep(12)
        lock.check()


def until_waiters(client: lockd.Client, name: str, count: int) -> None:
    while (found := client.who(name)) is None or len(found.waiters) != count:
        time.sleep(0.01)


def test_ctrl_c_ends_a_wait_and_leaves_the_queue(client: lockd.Client, other: lockd.Client) -> None:
    def interrupt(thread: int) -> None:
        until_waiters(other, "interrupted", 1)
        # Python does not notice a signal that arrives just before the thread blocks in `poll`.
        threading.Timer(0.2, signal.pthread_kill, [thread, signal.SIGINT]).start()

    # Install the SIGINT handler, because a program that a shell has started in the background
    # ignores that signal.
    usual = signal.signal(signal.SIGINT, signal.default_int_handler)
    with other.lock("interrupted"):
        main = threading.main_thread().ident
        assert main
        threading.Thread(target=interrupt, args=[main], daemon=True).start()
        with pytest.raises(KeyboardInterrupt):
            client.lock("interrupted").acquire()
        # The cancellation is sent in the background, so the holder's release could overtake it.
        until_waiters(client, "interrupted", 0)
    signal.signal(signal.SIGINT, usual)
    other.lock("interrupted", wait=0).acquire().release()


def in_child(work: Callable[[], object], fork: Callable[[], int] = os.fork) -> None:
    """Run in a child made by `fork`, which must end well."""
    with warnings.catch_warnings():
        # Python warns about forking while other threads run, which this test does on purpose.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = fork()
    if child == 0:
        try:
            work()
            os._exit(0)
        except BaseException:  # noqa: BLE001 (a child must not go on with the parent's tests)
            traceback.print_exc()
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_child_has_a_session_of_its_own(client: lockd.Client) -> None:
    lock = client.lock("parent's").acquire()

    def child() -> None:
        with pytest.raises(lockd.LockLost, match="forked"):
            lock.check()
        assert lock.lost.is_set()
        lock.release()
        with pytest.raises(lockd.NotAvailable):
            client.lock("parent's", wait=0).acquire()
        with client.lock("child's"):
            in_child(lambda: client.lock("grandchild's").acquire().release())
        client.close()

    in_child(child)
    lock.check()
    lock.release()


def test_a_child_that_python_did_not_fork_has_one_too(client: lockd.Client) -> None:
    client.lock("parent's").acquire().release()
    # Fork through libc without Python's knowledge, as uWSGI does.
    in_child(lambda: client.lock("child's").acquire().release(), ctypes.PyDLL(None).fork)


def test_a_worker_of_multiprocessing_gives_its_locks_back(client: lockd.Client) -> None:
    kept = []
    work = multiprocessing.get_context("fork").Process(
        target=lambda: kept.append(client.lock("worker's").acquire())
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        work.start()
    work.join(PATIENCE)
    assert work.exitcode == 0
    client.lock("worker's", wait=0).acquire().release()


kept = []


def keep_a_lock(config: Path) -> None:
    kept.append(lockd.connect(config, ttl=600).lock("task's").acquire())


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_worker_in_a_new_interpreter_gives_its_locks_back(
    cell: Cell, client: lockd.Client, method: str
) -> None:
    source = f"import lockd; lockd.connect({str(cell.config)!r}, ttl=600).lock('new').acquire()"
    work = multiprocessing.get_context(method).Process(target=exec, args=[source])
    work.start()
    work.join(PATIENCE)
    assert work.exitcode == 0
    client.lock("new", wait=0).acquire().release()


def test_a_worker_of_celery_gives_its_locks_back(cell: Cell, client: lockd.Client) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        # Create the worker pool in the same way as Celery.
        pool = billiard.pool.Pool(1, maxtasksperchild=1, on_process_exit=process_destructor)
        try:
            pool.apply(keep_a_lock, [cell.config])
            client.lock("task's", wait=30).acquire().release()
        finally:
            pool.terminate()
            pool.join()


def test_a_client_that_is_closed_leaves_nothing_for_the_end_of_the_program(cell: Cell) -> None:
    left = vars(multiprocessing.util)["_finalizer_registry"]
    lockd.connect(cell.config).close()
    before = len(left)
    lockd.connect(cell.config).close()
    assert len(left) == before


def test_a_wait_works_where_eventlet_has_removed_poll(
    client: lockd.Client, other: lockd.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("select.poll")
    with other.lock("green"), pytest.raises(lockd.TimedOut):
        client.lock("green", wait=0.05).acquire()
    with client.lock("green") as lock:
        assert not lock.lost.wait(0.05)


def test_a_child_that_leaves_a_block_leaves_the_lock_with_its_parent(
    client: lockd.Client, other: lockd.Client
) -> None:
    block = client.lock("forked within")
    with block as lock:
        in_child(lambda: block.__exit__(None, None, None))
        with pytest.raises(lockd.NotAvailable):
            other.lock("forked within", wait=0).acquire()
        lock.check()


def test_a_busy_client_can_be_forked(client: lockd.Client) -> None:
    stop = threading.Event()

    def lock(name: str) -> None:
        while not stop.is_set():
            client.lock(name).acquire().release()

    threads = [threading.Thread(target=lock, args=[f"busy/{number}"]) for number in range(2)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(30):
            in_child(lambda: client.lock("busy/child").acquire().release())
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def test_a_program_that_ends_gives_its_locks_back(cell: Cell, client: lockd.Client) -> None:
    with cell.python("lock = client.lock('left').acquire()\nprint(lock.token)") as process:
        assert process.stdout
        token = int(process.stdout.read())
        assert process.wait(PATIENCE) == 0
    with client.lock("left", wait=0) as lock:
        assert lock.token > token


def test_a_program_may_end_within_a_block(cell: Cell) -> None:
    source = """
def work():
    with client.lock("suspended"):
        yield
working = work()
next(working)
"""
    with cell.python(source) as process:
        said, _ = process.communicate(timeout=PATIENCE)
        assert (said, process.returncode) == ("", 0)


def test_a_program_ends_although_threads_wait(cell: Cell, client: lockd.Client) -> None:
    source = """
import threading
threading.Thread(target=lambda: client.lock("held").acquire(), daemon=True).start()
mine = client.lock("mine").acquire()
mine.lost.add_callback(print)
"""
    with client.lock("held"), cell.python(source) as process:
        said, _ = process.communicate(timeout=PATIENCE)
        assert (said, process.returncode) == ("", 0)


def test_a_program_ends_although_the_cell_is_gone(cell: Cell) -> None:
    source = "lock = client.lock('cut off').acquire()\nprint(flush=True)\ninput()"
    with cell.python(source) as process:
        assert process.stdout
        assert process.stdin
        process.stdout.readline()
        cell.process.send_signal(signal.SIGSTOP)
        try:
            process.stdin.write("\n")
            process.stdin.close()
            assert process.wait(PATIENCE) == 0
        finally:
            cell.process.send_signal(signal.SIGCONT)
