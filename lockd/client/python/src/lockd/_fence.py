"""`lockd.fence(engine)`, which imports SQLAlchemy only when it is called."""

from __future__ import annotations

from importlib import import_module
from typing import TypeVar

from lockd._drivers import package_of

T = TypeVar("T")


def fence(engine: T) -> T:
    """Make each transaction of a SQLAlchemy engine present the tickets of its caller's locks.

    Changes the engine, and returns it. Work without a lock is not affected.
    """
    if package_of(engine) != "sqlalchemy":
        raise TypeError(
            f"`lockd.fence` takes a SQLAlchemy engine, not {type(engine)}. For Django, set the "
            'ENGINE to "lockd.django.postgresql" or "lockd.django.mysql". For psycopg, import '
            "`ConnectionPool` or `AsyncConnectionPool` from `lockd.psycopg`"
        )
    import_module("lockd._wrapper.sqlalchemy").install(engine)
    return engine
