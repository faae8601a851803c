"""Services with the manual's recipes serve their unlocked requests beside locked ones."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import celery
import httpx
import pytest
import sqlalchemy
from celery.contrib.testing.worker import start_worker
from celery.signals import task_postrun, task_prerun
from databases import empty_postgres
from libraries import PATIENCE, conninfo
from ports import free_port
from test_recipes import example, here, is_shipped, port, recipe  # noqa: F401

import lockd

if TYPE_CHECKING:
    from collections.abc import Iterator

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

pytestmark = pytest.mark.timeout(300)
TICKET = sqlalchemy.text("select current_setting('fence.ticket', true)")

MANAGE = """
import multiprocessing
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method("forkserver")
    execute_from_command_line()
"""
SETTINGS = """
DATABASES = {"default": {"ENGINE": "lockd.django.sqlite3", "NAME": "site.db"}}
"""
PARALLEL_TESTS = """
import multiprocessing
from django.db import connection
from django.test import TestCase

class First(TestCase):
    def test_query(self):
        assert multiprocessing.parent_process()
        connection.cursor().execute("select 2")

class Second(First):
    pass
"""


def site(scenario: str, port: int, user: str = "app") -> list[str]:
    server = {"ENGINE": "lockd.django.postgresql", "HOST": "127.0.0.1", "PORT": port}
    database = json.dumps(server | {"NAME": "postgres", "USER": user})
    return [sys.executable, str(Path(__file__).with_name("django_site.py")), scenario, database]


@pytest.mark.parametrize("scenario", ["wsgi", "asgi", "command"])
def test_django_allows_its_requests_and_commands_but_not_their_threads(
    port: int, scenario: str
) -> None:
    subprocess.run(site(scenario, port), check=True)


@pytest.mark.lowest_versions
def test_django_refuses_a_worker_process_that_lacks_its_parents_lock() -> None:
    subprocess.run([sys.executable, Path(__file__).with_name("django_workers.py")], check=True)


def test_django_allows_the_workers_of_its_parallel_tests(tmp_path: Path) -> None:
    (tmp_path / "manage.py").write_text(MANAGE)
    (tmp_path / "site_settings.py").write_text(SETTINGS)
    (tmp_path / "test_site.py").write_text(PARALLEL_TESTS)
    command = [sys.executable, "manage.py", "test", "--settings=site_settings", "--parallel=2"]
    subprocess.run(command, check=True, cwd=tmp_path)


def test_the_development_server_of_django_starts(port: int) -> None:
    address = f"127.0.0.1:{free_port()}"
    with subprocess.Popen([*site("runserver", port), address], start_new_session=True) as server:
        try:
            deadline, answer = time.monotonic() + PATIENCE, None
            while answer is None:
                assert time.monotonic() < deadline
                time.sleep(0.1)
                with suppress(httpx.ConnectError):
                    answer = httpx.get(f"http://{address}/free", timeout=PATIENCE, trust_env=False)
        finally:
            os.killpg(server.pid, signal.SIGKILL)
    assert answer.text == "free"


def test_a_backup_of_django_restores_a_table_that_is_no_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with empty_postgres() as (programs, port):
        monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)
        subprocess.run(site("backup", port, "postgres"), check=True)


def test_fastapi_serves_unlocked_requests_beside_locked_ones(port: int) -> None:
    names: dict[str, Any] = {"DATABASE_URL": conninfo(port).replace("://", "+asyncpg://")}
    # The locked requests queue for one lock, which can take long on a loaded machine.
    exec(recipe("FastAPI").replace("wait=5", f"wait={PATIENCE}"), names)
    app, engine = names["app"], names["engine"]
    plain = lockd.fence(sqlalchemy.create_engine(conninfo(port).replace("://", "+psycopg://")))

    @app.post("/async")
    async def unlocked() -> bool:
        async with engine.connect() as db:
            return not await db.scalar(TICKET)

    @app.post("/sync")
    def unlocked_in_thread() -> bool:
        with plain.connect() as db:
            return not db.scalar(TICKET)

    async def connection(http: httpx.AsyncClient) -> list[tuple[int, object]]:
        # Each request has the context that its predecessor has left, as under uvicorn.
        answers = [await http.post(it) for it in ["/async", "/orders/42/ship", "/sync"] * 3]
        return [(it.status_code, it.json()) for it in answers]

    async def main() -> list[Any]:
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
            answers = await asyncio.gather(*(connection(http) for _ in range(6)))
        await engine.dispose()
        return answers

    with names["client"]:
        assert asyncio.run(main()) == [[(200, True), (200, None), (200, True)] * 3] * 6
    plain.dispose()
    assert is_shipped(port)


@pytest.fixture
def engine(port: int) -> Iterator[sqlalchemy.Engine]:
    engine = sqlalchemy.create_engine(conninfo(port).replace("://", "+psycopg://"))
    yield lockd.fence(engine)
    engine.dispose()


def test_celery_runs_unlocked_tasks_beside_locked_ones(
    engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    # The worker changes the root logger's level, which this call restores after the test.
    caplog.set_level("WARNING")
    names: dict[str, Any] = {}
    exec(example("Tasks without a lock", page="recipes.md"), names)
    request.addfinalizer(lambda: task_prerun.disconnect(names["enter_task"]))
    request.addfinalizer(lambda: task_postrun.disconnect(names["leave_task"]))
    app = celery.Celery(broker="memory://", backend="cache+memory://")

    @app.task(shared=False)
    def is_fenced() -> bool:
        with engine.connect() as db:
            return bool(db.scalar(TICKET))

    @app.task(shared=False)
    def job(is_locked: bool) -> bool:
        with ThreadPoolExecutor(1) as thread:
            assert isinstance(thread.submit(is_fenced).exception(), lockd.NoLock)
        with client.lock("celery") if is_locked else nullcontext():
            assert is_fenced.apply().result == is_locked
            return is_fenced()

    wanted = [True, False, False] * 4
    worker = start_worker(app, pool="threads", concurrency=4, perform_ping_check=False)
    with lockd.Client() as client, worker:
        results = [job.delay(it) for it in wanted]
        assert [it.get(timeout=PATIENCE, interval=0.05) for it in results] == wanted
