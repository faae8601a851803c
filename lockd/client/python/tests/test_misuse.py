"""Habits from other lock libraries, wrong options, and unusual processes."""

import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from subprocess import PIPE, Popen
from typing import TYPE_CHECKING, Any

import pytest
from programs import program

import lockd

if TYPE_CHECKING:
    from pathlib import Path

    from conftest import Cell

PATIENCE = 100


def test_acquire_holds_without_keeping_the_result(
    client: lockd.Client, other: lockd.Client
) -> None:
    lock = client.lock("habit")
    for _ in range(2):
        lock.acquire()
        with pytest.raises(lockd.NotAvailable):
            other.lock("habit", wait=0).acquire()
        lock.release()
        other.lock("habit", wait=0).acquire().release()
    with pytest.raises(RuntimeError, match="not held"):
        lock.release()


def test_a_late_thread_cannot_release_its_successor(cell: Cell, client: lockd.Client) -> None:
    shared = client.lock("shared object")
    with ThreadPoolExecutor(1) as late:
        late.submit(shared.acquire).result()
        cell.break_lock("shared object", "--now")
        successor = shared.acquire()
        with pytest.raises(lockd.LockLost):
            late.submit(shared.release).result()
        with pytest.raises(RuntimeError, match="not held"):
            late.submit(shared.release).result()
    successor.check()
    shared.release()


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"wait": True}, TypeError, "`wait` takes seconds or a timedelta, not True"),
        ({"wait": "5"}, TypeError, "`wait` takes seconds"),
        ({"delay_after_expiry": True}, TypeError, "`delay_after_expiry` takes seconds"),
        ({"timeout": 5}, TypeError, "unknown option `timeout`: the options are wait, "),
        ({"reentries": 2}, lockd.InvalidArgument, "no effect without `owner`"),
        ({"reentries": True, "owner": "me"}, TypeError, "`reentries` takes an integer"),
    ],
)
def test_a_wrong_option_is_reported_at_once(options: Any, error: Any, message: str) -> None:
    client = lockd.Client()
    with pytest.raises(error, match=message):
        client.lock("a", **options)
    with pytest.raises(error, match=message):
        client.election("a").campaign(**options)


@pytest.mark.parametrize("settings", [{"ttl": True}, {"tll": 5}, {"labels": "a"}])
def test_a_wrong_setting_is_reported_at_once(settings: Any) -> None:
    with pytest.raises(TypeError):
        lockd.Client(**settings)


def test_times_can_be_timedeltas(cell: Cell, other: lockd.Client) -> None:
    moment = timedelta(milliseconds=50)
    with lockd.connect(cell.config, ttl=timedelta(minutes=1)) as client, other.lock("span") as lock:
        with pytest.raises(lockd.TimedOut, match="within 50ms"):
            client.lock("span", wait=moment).acquire()
        assert not lock.lost.wait(moment)


def test_a_client_needs_no_configuration_until_used(
    cell: Cell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    client = lockd.Client()
    with pytest.raises(lockd.DefiniteError, match=r"client\.toml"):
        client.lock("lazy").acquire()
    monkeypatch.setenv("LOCKD_CONFIG", str(cell.config))
    with client, client.lock("lazy") as lock:
        lock.check()


def test_a_variable_can_hold_the_identity(
    cell: Cell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = [program("lockd"), "client", "export", str(cell.config)]
    monkeypatch.setenv("LOCKD_IDENTITY", subprocess.check_output(command, text=True).strip())
    monkeypatch.chdir(tmp_path)
    with lockd.Client() as client, client.lock("no files") as lock:
        client.reload()
        lock.check()
    with pytest.raises(lockd.DefiniteError, match=r"other\.toml"):
        lockd.connect("other.toml")


def test_no_error_contains_the_key(cell: Cell, tmp_path: Path) -> None:
    shutil.copytree(cell.config.parent, tmp_path, dirs_exist_ok=True)
    key, config = (tmp_path / "key.pem").read_text(), tmp_path / "client.toml"
    config.write_text(config.read_text().replace('"key.pem"', f'"""{key}"""'))
    # Pass the private key in place of its path, and the configuration's text in place of its path.
    for argument in (config, config.read_text(), key):
        with pytest.raises(lockd.DefiniteError) as caught:
            lockd.Client(argument)
        assert key.splitlines()[1] not in str(caught.value)


# The program times out by itself when it stops making progress, so that load cannot fail the test.
@pytest.mark.timeout(0)
def test_ten_thousand_tasks_wait_with_few_files(cell: Cell) -> None:
    source = f"""
import asyncio, resource, signal
signal.alarm({PATIENCE})
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
lazy = lockd.Client({str(cell.config)!r}, ttl=600, connect_timeout=600, request_timeout=600)
async def read():
    await lazy.lock("crowd", shared=True).__aenter__()
    signal.alarm({PATIENCE})
async def main():
    with client.lock("crowd"):
        tasks = [asyncio.ensure_future(read()) for _ in range(10_000)]
        most = 0
        while (waiting := len((await client.awho("crowd")).waiters)) < len(tasks):
            if waiting > most:
                most = waiting
                signal.alarm({PATIENCE})
            await asyncio.sleep(1)
    print(len(await asyncio.gather(*tasks)))
asyncio.run(main())
"""
    with cell.python(source) as process:
        assert process.communicate()[0] == "10000\n"


def test_a_thawed_process_gets_its_first_lock(cell: Cell) -> None:
    source = f"""
short = lockd.connect({str(cell.config)!r}, ttl=2, connect_timeout=60, request_timeout=60)
print(flush=True)
input()
with short.lock("thawed"):
    print("granted")
"""
    with cell.python(source) as process:
        assert process.stdout
        assert process.stdin
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        process.stdin.write("\n")
        process.stdin.flush()
        time.sleep(3)
        process.send_signal(signal.SIGCONT)
        assert process.stdout.read() == "granted\n"


@pytest.mark.parametrize("imports", ["", "import multiprocessing.util"])
def test_exit_keeps_the_lock_of_a_daemon_thread(
    cell: Cell, client: lockd.Client, imports: str
) -> None:
    # The `atexit` handler that is registered first runs after lockd's, and keeps the daemon thread
    # alive.
    source = f"""
import atexit, threading
atexit.register(lambda: (print("last handler", flush=True), input()))
{imports}
import lockd
client = lockd.connect({str(cell.config)!r}, ttl=600)
begun = threading.Event()
def job():
    with client.lock("daemon") as lock:
        lock.lost.add_callback(lambda reason: print(reason, flush=True))
        begun.set()
        threading.Event().wait()
threading.Thread(target=job, daemon=True).start()
begun.wait()
"""
    with Popen([sys.executable, "-c", source], stdin=PIPE, stdout=PIPE, text=True) as process:
        assert process.stdout
        said = {process.stdout.readline() for _ in range(2)}
        holders = client.who("daemon")
        process.communicate("\n", timeout=PATIENCE)
    assert said == {"the program is ending\n", "last handler\n"}
    assert holders is not None
    client.lock("daemon", wait=60).acquire().release()
