"""The manual's recipes for shells and Python, and the examples of its page on Python."""

import asyncio
import contextlib
import logging
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import asyncpg
import celery.exceptions
import httpx
import psycopg
import pytest
import sqlalchemy
from celery.contrib.testing.worker import start_worker
from libraries import PATIENCE, conninfo
from programs import program
from wrapped_libraries import presenting

import lockd
import lockd.psycopg
import lockd.testing
from lockd._lost import holding

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

GUIDE = Path(__file__).parents[4] / "docs/clients/recipes.md"


def recipe(title: str) -> str:
    """The first program in a part of the manual."""
    part = GUIDE.read_text().partition(f"\n## {title}")[2]
    return part.partition("```")[2].partition("\n")[2].partition("```")[0]


def example(heading: str, page: str = "python.md") -> str:
    """The first Python program below a heading."""
    _, part = GUIDE.with_name(page).read_text().split(f"# {heading}\n")
    return part.partition("```python\n")[2].partition("```")[0]


@pytest.fixture(autouse=True)
def here(cell: Cell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory from which `lockd` and the programs beside this Python are found."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCKD_CONFIG", str(cell.config))
    found = [Path(program("lockd")).parent, Path(sys.executable).parent]
    monkeypatch.setenv("PATH", os.pathsep.join([*map(str, found), os.environ["PATH"]]))
    return tmp_path


def script(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def test_a_script_waits_for_its_turn(here: Path) -> None:
    script(here / "deploy", '#!/bin/sh\necho "begins $1" >> log; sleep 0.2; echo ends >> log\n')
    script(here / "run", recipe("A script"))
    runs = [subprocess.Popen(["./run", version]) for version in ("1", "2")]
    assert [run.wait() for run in runs] == [0, 0]
    log = (here / "log").read_text().splitlines()
    assert sorted(log[::2]) == ["begins 1", "begins 2"]
    assert log[1::2] == ["ends", "ends"]


# Celery can hang if it gets SIGTERM while it opens its schedule, so this reports the end of that.
BEAT = """
import pathlib, celery, celery.signals
app = celery.Celery(broker="memory://")

@celery.signals.beat_init.connect
def started(**_):
    pathlib.Path("started").touch()
"""


def test_one_scheduler_of_celery_runs_and_the_next_one_stands_by(here: Path) -> None:
    machines = [here / "first", here / "second"]
    schedulers = []
    for machine in machines:
        machine.mkdir()
        (machine / "shop.py").write_text(BEAT)
        schedulers.append(
            subprocess.Popen(["sh", "-c", f"exec {recipe('One active')}"], cwd=machine)
        )

    def running() -> list[int]:
        return [at for at, machine in enumerate(machines) if (machine / "started").exists()]

    try:
        while len(active := running()) == 0:
            time.sleep(0.1)
        time.sleep(1)
        assert running() == active
        schedulers[active[0]].terminate()
        while running() == active:
            time.sleep(0.1)
    finally:
        for scheduler in schedulers:
            scheduler.terminate()
            scheduler.wait()


def test_a_task_of_celery_is_tried_again_while_another_one_has_the_lock(
    client: lockd.Client, port: int, caplog: pytest.LogCaptureFixture
) -> None:
    # The worker changes the root logger's level, which this call restores after the test.
    caplog.set_level(logging.WARNING)

    def work() -> None:
        with lockd.psycopg.ConnectionPool(conninfo(port), min_size=1, open=False) as pool:
            with pool.connection() as connection:
                connection.execute("update orders set shipped = true")

    names: dict[str, Any] = {"work": work}
    exec(celery_recipe().replace("countdown=5", "countdown=0.1").replace("...", "work()"), names)
    app, ship = names["app"], names["ship"]
    app.conf.update(broker_url="memory://", result_backend="cache+memory://")
    with names["client"], start_worker(app, perform_ping_check=False):
        with client.lock("orders/42"):
            result = ship.delay(42)
            with pytest.raises(celery.exceptions.TimeoutError):
                result.get(timeout=1)
        result.get(timeout=60)
    assert is_shipped(port)


def celery_recipe() -> str:
    """Return the recipe, with a task that the apps of later tests do not inherit."""
    return recipe("Celery").replace("@app.task(", "@app.task(shared=False, ")


def celery_task(work: Callable[[], object], settings: str = "") -> dict[str, Any]:
    """Return the recipe's names. Its task runs in the caller, and records its retries."""
    names: dict[str, Any] = {"work": work, "retries": []}
    source = celery_recipe().replace("Client()", f"Client({settings})")
    exec(source.replace("...", "work()"), names)

    def retry(exc: Exception, **_: object) -> Exception:
        names["retries"].append(type(exc))
        return celery.exceptions.Retry()

    names["ship"].retry = retry
    return names


def test_a_task_of_celery_is_tried_again_while_the_cell_is_down(cell: Cell) -> None:
    names = celery_task(pytest.fail, "connect_timeout=0.1")
    cell.process.send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(celery.exceptions.Retry):
            names["ship"](42)
    finally:
        cell.process.send_signal(signal.SIGCONT)
    assert names["retries"] == [lockd.RetryError]


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_task_of_celery_is_not_repeated_after_a_loss(
    lockd_cell: lockd.testing.Cell, is_finished: bool
) -> None:
    def work() -> None:
        lockd_cell.lose("orders/42")
        if not is_finished:
            raise lockd.LockLost("refused")

    names = celery_task(work)
    with contextlib.nullcontext() if is_finished else pytest.raises(lockd.LockLost):
        names["ship"](42)
    assert names["retries"] == []


@pytest.fixture
def port(servers: Callable[[str], Server], client: lockd.Client) -> int:
    """Return the port of a gateway, behind which the order 42 is not shipped."""
    server = servers("postgres")
    with client.lock("orders/42") as lock, presenting(server, lock) as cursor:
        cursor.execute("update orders set shipped = false")
    return server.port


def is_shipped(port: int) -> bool:
    with psycopg.connect(conninfo(port)) as connection:
        return connection.execute("select shipped from orders").fetchall() == [(True,)]


@pytest.mark.parametrize("options", [{}, {"ATOMIC_REQUESTS": True, "CONN_MAX_AGE": 60}])
def test_a_view_of_django_writes_through_the_gateway(
    here: Path, port: int, options: dict[str, object]
) -> None:
    server = {"ENGINE": "lockd.django.postgresql", "HOST": "127.0.0.1", "PORT": port}
    database = server | {"NAME": "postgres", "USER": "app"} | options
    settings = {
        "DATABASES": {"default": database},
        "ROOT_URLCONF": "__main__",
        "ALLOWED_HOSTS": ["*"],
    }
    configure = f"from django.conf import settings\nsettings.configure(**{settings})"
    request = """
import lockd
from django.db import connection
from django.http import HttpResponse

client = lockd.Client()

def ship(request, order):
    with client.lock(f"orders/{order}", wait=5):
        with connection.cursor() as cursor:
            cursor.execute("UPDATE orders SET shipped = true WHERE id = %s", [order])
    return HttpResponse("shipped")

import django.test, django.urls
django.setup()
urlpatterns = [django.urls.path("ship/<int:order>", ship)]
assert django.test.Client().post("/ship/42").content == b"shipped"
assert client.who("orders/42") is None
"""
    (here / "shop.py").write_text(f"{configure}\n{request}")
    subprocess.run([sys.executable, "shop.py"], check=True)
    assert is_shipped(port)


@pytest.mark.parametrize("is_lost", [False, True])
def test_fastapi_answers_only_after_the_commit(cell: Cell, port: int, is_lost: bool) -> None:
    names: dict[str, Any] = {"DATABASE_URL": conninfo(port).replace("://", "+asyncpg://")}
    exec(recipe("FastAPI"), names)

    def lose(*_: object) -> None:
        held = holding("orders/42")
        cell.break_lock("orders/42", "--now")
        assert all(lost.wait(PATIENCE) for lost in held.values())

    async def post() -> int:
        transport = httpx.ASGITransport(names["app"])
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
            status = (await http.post("/orders/42/ship")).status_code
        await names["engine"].dispose()
        return status

    if is_lost:
        sqlalchemy.event.listen(names["engine"].sync_engine, "after_cursor_execute", lose)
    with names["client"]:
        assert (asyncio.run(post()), is_shipped(port)) == ((503, False) if is_lost else (200, True))


def test_the_example_of_the_page_on_fencing_works(here: Path, port: int) -> None:
    source = example("A wrapped pool", page="fencing.md")
    assert "app:secret@127.0.0.1:6543/shop" in source
    (here / "ship.py").write_text(source.replace("6543/shop", f"{port}/postgres"))
    subprocess.run([sys.executable, "ship.py"], check=True)
    assert is_shipped(port)


def test_the_first_examples_of_the_python_page_need_no_database(
    capsys: pytest.CaptureFixture[str],
) -> None:
    names: dict[str, Any] = {}
    exec(example("A first lock") + example("Replace a worker that hangs"), names)
    with names["client"]:
        names["report"]("monday", [1, 2])
    assert re.fullmatch(r"holding .* token \d+\nmonday 1\nmonday 2\n", capsys.readouterr().out)


def test_the_example_for_redis_writes_a_guarded_key(
    client: lockd.Client, servers: Callable[[str], Server]
) -> None:
    names: dict[str, Any] = {"client": client}
    source = example("With Redis").replace("order:42", "order:manual")
    exec(source.replace("6543", str(servers("redis").port)), names)
    with names["store"] as store:
        assert store.get("order:manual") == b"shipped"


def test_the_example_for_asyncpg_ships_an_order(client: lockd.Client, port: int) -> None:
    async def main() -> None:
        async with asyncpg.create_pool(conninfo(port), min_size=1) as pool:
            await names["ship"](pool, 42)

    names: dict[str, Any] = {"client": client}
    exec(example("With asyncpg"), names)
    asyncio.run(main())
    assert is_shipped(port)


def test_the_example_for_sqlalchemy_works_and_passes_the_example_of_a_test(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", conninfo(port).replace("://", "+psycopg://"))
    monkeypatch.setattr(sys, "argv", ["ship.py", "42"])
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(example("With SQLAlchemy"), names)
    assert is_shipped(port)
    exec(example("Testing"), names)
    names["engine"].dispose()
    names["engine"] = lockd.fence(sqlalchemy.create_engine("sqlite://"))
    with lockd.without_locks(), names["engine"].begin() as db:
        db.exec_driver_sql("create table orders (id, shipped)")
    with lockd.testing.Cell() as cell:
        names["test_a_lost_lock_stops_the_work"](cell)
    names["client"].close()
    names["engine"].dispose()


@pytest.mark.parametrize("is_finished", [False, True])
def test_the_example_with_the_flag_hides_only_a_loss_after_the_work(
    capsys: pytest.CaptureFixture[str], is_finished: bool
) -> None:
    def ship(_order: int) -> None:
        # The release of a closed client's lock reports a loss.
        client.close()
        if not is_finished:
            raise lockd.LockLost("refused")

    client = lockd.Client()
    with contextlib.nullcontext() if is_finished else pytest.raises(lockd.LockLost):
        exec(example("Before you retry"), {"lockd": lockd, "client": client, "ship": ship})
    assert ("the release failed" in capsys.readouterr().out) == is_finished
