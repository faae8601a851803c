"""A Django command whose workers inherit no context."""

import asyncio
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import django
import httpx
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

import lockd

# Each worker runs these lines too, before `multiprocessing` has finished starting it.
settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "lockd.django.sqlite3", "NAME": ":memory:"}},
    ROOT_URLCONF=__name__,
)
django.setup()


def query() -> None:
    with connection.cursor() as cursor:
        cursor.execute("select 2")


def query_without_locks() -> None:
    with lockd.without_locks():
        query()


def query_under_own_lock() -> int:
    with lockd.testing.Cell() as cell, cell.client().lock("own") as lock:
        query()
        return lock.fenced_transactions


def view(_: object) -> HttpResponse:
    query()
    return HttpResponse()


urlpatterns = [path("", view)]


def serve_request() -> int:
    """Serves a request as uvicorn does, whose workers come from `spawn`."""
    http = httpx.AsyncClient(transport=httpx.ASGITransport(get_asgi_application()))
    return asyncio.run(http.get("http://shop/")).status_code


def holder(workers: ProcessPoolExecutor) -> None:
    query()
    with lockd.testing.Cell() as cell, cell.client().lock("job"), workers:
        assert isinstance(workers.submit(query).exception(), lockd.NoLock)
        workers.submit(query_without_locks).result()
        assert workers.submit(query_under_own_lock).result() == 1
        assert workers.submit(serve_request).result() == 200


if __name__ == "__main__":
    holder(ProcessPoolExecutor(1, get_context("forkserver")))
    holder(ProcessPoolExecutor(1, get_context("spawn")))
    holder(ProcessPoolExecutor(1))
