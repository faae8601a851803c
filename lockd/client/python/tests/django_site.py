"""A Django site that says `without_locks` nowhere. Arguments: a scenario, and the database."""

import asyncio
import contextvars
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import django.test
import httpx
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, connections
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path

import lockd

client = lockd.Client(ttl=600, connect_timeout=100, request_timeout=100)
REQUESTS = 60
KINDS = ["locked", "free", "streamed", "threaded", "free"]
ANSWERS = {"locked": "fenced", "free": "free", "streamed": "free", "threaded": "NoLock"}


def query() -> str:
    with connection.cursor() as cursor:
        cursor.execute("select current_setting('fence.ticket', true)")
        return "fenced" if cursor.fetchone()[0] else "free"


def query_in_thread() -> str:
    with ThreadPoolExecutor(1) as thread:
        error = thread.submit(query).exception()
        thread.submit(connections.close_all).result()
    return type(error).__name__


def view(_: object, kind: str) -> Any:
    if kind == "locked":
        with client.lock("site", wait=100):
            return HttpResponse(query())
    if kind == "streamed":
        return StreamingHttpResponse(query() for _ in range(1))
    return HttpResponse(query_in_thread() if kind == "threaded" else query())


urlpatterns = [path("<kind>", view)]
kinds = [KINDS[it % len(KINDS)] for it in range(REQUESTS)]


def wsgi() -> None:
    transport = httpx.WSGITransport(get_wsgi_application())
    with httpx.Client(transport=transport) as http, ThreadPoolExecutor(6) as threads:
        answers = list(threads.map(lambda it: http.get(f"http://shop/{it}").text, kinds))
    assert answers == [ANSWERS[it] for it in kinds], answers


def asgi() -> None:
    async def main() -> list[str]:
        async with httpx.AsyncClient(transport=transport) as http:
            return [it.text for it in await asyncio.gather(*map(http.get, urls))]

    transport, urls = (
        httpx.ASGITransport(get_asgi_application()),
        [f"http://shop/{it}" for it in kinds],
    )
    # uvicorn's `--reset-contextvars` gives each request an empty context.
    answers = contextvars.Context().run(asyncio.run, main())
    assert answers == [ANSWERS[it] for it in kinds], answers


def command() -> None:
    call_command("showmigrations", verbosity=0)
    assert (query(), query_in_thread()) == ("free", "NoLock")
    with client.lock("site"):
        late = contextvars.copy_context()
        copy = connection.copy()
        with copy.cursor() as cursor:
            cursor.execute("select current_setting('fence.ticket')")
            assert cursor.fetchone()[0]
        copy.close()
        assert django.test.Client().get("/free").content == b"fenced"
        assert query() == "fenced"
    assert late.run(query) == "free"


def backup() -> None:
    with connection.cursor() as cursor:
        cursor.execute("create table ledger as select 'paid' as entry")
    call_command("dbbackup", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("delete from ledger")
    call_command("dbrestore", interactive=False, verbosity=0)
    connection.close()
    with connection.cursor() as cursor:
        cursor.execute("select entry from ledger")
        assert cursor.fetchall() == [("paid",)]


def runserver() -> None:
    call_command("runserver", sys.argv[3])


if __name__ == "__main__":
    storage = {"BACKEND": "django.core.files.storage.FileSystemStorage"}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": json.loads(sys.argv[2])},
        INSTALLED_APPS=["dbbackup"] if sys.argv[1] == "backup" else ["django.contrib.sessions"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="secret",
        STORAGES={"dbbackup": storage | {"OPTIONS": {"location": "backups"}}},
    )
    django.setup()
    globals()[sys.argv[1]]()
