"""Chooses the wrapper for a driver's connection."""

from importlib import import_module
from typing import Any

from lockd._errors import InvalidArgument
from lockd._libraries import MYSQL, package_of, require_supported
from lockd._wrapper import dbapi
from lockd._wrapper.fence import Fence
from lockd._wrapper.mysql import MysqlFence
from lockd._wrapper.wire import SqliteWire, Wire


def wrap(connection: Any, *, strict: bool) -> Any:
    """Return the object to use in place of a connection. Its `lockd_fence` is the `Fence`."""
    wrapped = connection if hasattr(connection, "lockd_fence") else _stand_in(connection)
    wrapped.lockd_fence.carried.is_strict = strict
    return wrapped


def _stand_in(connection: Any) -> Any:
    package = package_of(connection)
    require_supported(package)
    if package in ("psycopg", "psycopg2"):
        return import_module(f"lockd._wrapper.{package}").wrap(connection)
    if package in MYSQL:
        return dbapi.MysqlConnection(connection, MysqlFence(Wire(connection)))
    if hasattr(connection, "executescript"):
        return dbapi.Connection(connection, Fence(SqliteWire(connection)))
    raise InvalidArgument(
        f"lockd cannot wrap {type(connection)}: use psycopg, psycopg2, PyMySQL or mysqlclient"
    )


def prepare_psycopg2(parameters: dict[str, Any]) -> None:
    """Change the arguments of `psycopg2.connect`, so that its result needs no proxy."""
    require_supported("psycopg2")
    import_module("lockd._wrapper.psycopg2").set_factory(parameters)
