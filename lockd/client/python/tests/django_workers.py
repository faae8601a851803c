"""A Django command whose workers come from a fork server."""

import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import django
from django.conf import settings
from django.db import connection

import lockd

# Each worker runs these lines too, before `multiprocessing` has finished starting it.
settings.configure(DATABASES={"default": {"ENGINE": "lockd.django.sqlite3", "NAME": ":memory:"}})
django.setup()


def query() -> None:
    with connection.cursor() as cursor:
        cursor.execute("select 1")


def query_without_locks() -> None:
    with lockd.without_locks():
        query()


def query_under_own_lock() -> int:
    with lockd.testing.Cell() as cell, cell.client().lock("own") as lock:
        query()
        return lock.fenced_transactions


def holder(workers: ProcessPoolExecutor) -> None:
    query()
    with lockd.testing.Cell() as cell, cell.client().lock("job"), workers:
        assert isinstance(workers.submit(query).exception(), lockd.NoLock)
        workers.submit(query_without_locks).result()
        assert workers.submit(query_under_own_lock).result() == 1


if __name__ == "__main__":
    holder(ProcessPoolExecutor(1, get_context("forkserver")))
    if sys.platform == "linux":
        holder(ProcessPoolExecutor(1))
