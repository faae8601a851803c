"""Adapters for database libraries. An adapter imports its library only when it is used.

Each adapter has some of these functions:

- `resolve(target)` returns the `Target` for the argument of `fenced`.
- `transaction(target, block)` is a context manager that begins a transaction, presents the block's
  tickets, yields the object to work with, and commits or rolls back. In a nested block, `target` is
  the object that the outer block yielded, and a savepoint replaces the transaction.
- `show(connection, hold)` presents tickets for the session.
- `transaction_async` and `show_async` are their twins for asyncio.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, NamedTuple

MYSQL = ("pymysql", "MySQLdb")

_ADAPTERS = {
    "django": "django",
    "psycopg": "psycopg",
    "psycopg_pool": "psycopg",
    "psycopg2": "psycopg2",
    "asyncpg": "asyncpg",
    **dict.fromkeys(MYSQL, "mysql"),
    "redis": "redis",
    "sqlalchemy": "sqlalchemy",
}


class Target(NamedTuple):
    """The argument of `fenced`."""

    # The connection, session, pool or factory, without any thread-local proxy.
    source: Any
    # The pool from which the block takes a connection, unless `source` has one.
    pool: object = None
    # Whether `source` always belongs to one request, on whichever thread that runs.
    is_private: bool = False
    has_savepoints: bool = True


def find(target: object) -> tuple[Any, bool]:
    """Return the adapter for an object, and whether the object belongs to asyncio."""
    name = _known_class(target)
    if name is None:
        raise TypeError(
            f"{type(target)} comes from none of {', '.join(_ADAPTERS)}: "
            "pass a pool or connection of one of these, or present `lock.ticket` yourself"
        )
    adapter = _ADAPTERS[name.partition(".")[0]]
    # SQLAlchemy's plain `sessionmaker` can make sessions for asyncio.
    made = getattr(target, "class_", None) if adapter == "sqlalchemy" else None
    is_async = "async" in name.lower() or hasattr(made, "run_sync")
    return import_module(f"{__name__}.{adapter}"), is_async


def package_of(value: object) -> str | None:
    """Return the supported library that the class of a connection or error comes from."""
    name = _known_class(value)
    return name and name.partition(".")[0]


def _known_class(value: object) -> str | None:
    # Unlike `type`, `__class__` sees through the proxies of tracers.
    for kind in value.__class__.__mro__:
        if kind.__module__.partition(".")[0] in _ADAPTERS:
            return f"{kind.__module__}.{kind.__qualname__}"
    return None
