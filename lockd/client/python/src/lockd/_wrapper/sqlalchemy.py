"""Wraps the connections of a SQLAlchemy engine, through the events of its pool.

A connection is wrapped at its first checkout. Its set-up, its pings and its resets are the pool's
own work, and run without tickets.

The `checkout` listener assigns `dbapi_connection` on both of its arguments, as SQLAlchemy's recipe
for forked processes does with `None`. Returning the wrapper from `do_connect` instead would
silently skip the program's later listeners, which may set the host or require TLS. That event also
misses `creator`, `pool`, and the connections that are already open.
"""

from typing import Any

from sqlalchemy import event
from sqlalchemy.engine import Engine
from sqlalchemy.pool import QueuePool, SingletonThreadPool, StaticPool

from lockd._context import runs_unfenced
from lockd._errors import InvalidArgument
from lockd._libraries import require_supported
from lockd._threads import require_threads_without_context
from lockd._wrapper import drivers, sqlalchemy_async, sqlalchemy_sessions

_DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pymysql", "mysqldb", "asyncmy", "aiomysql")


def install(target: Any, *, strict: bool) -> None:
    engine = getattr(target, "sync_engine", target)
    if not isinstance(engine, Engine):
        raise TypeError(f"`lockd.fence` cannot wrap {type(target)}: pass its engine")
    # The engines that `execution_options` returns share their dialect and their pool.
    dialect = engine.dialect
    if dialect in sqlalchemy_sessions.wrapped_dialects:
        if sqlalchemy_sessions.wrapped_dialects[dialect] != strict:
            raise InvalidArgument(
                f"this engine is already wrapped with `strict={not strict}`: call `lockd.fence` "
                "once, or create a second engine"
            )
        return
    _check(engine)
    require_threads_without_context()
    is_shared = isinstance(engine.pool, (StaticPool, SingletonThreadPool))
    driver, is_async = dialect.driver, dialect.is_async

    def check_out(_: object, record: Any, pooled: Any) -> None:
        connection = record.dbapi_connection
        if is_async and not hasattr(connection, "lockd_fence"):
            connection = sqlalchemy_async.wrap(connection, driver)
        connection = drivers.wrap(connection, strict=strict)
        record.dbapi_connection = pooled.dbapi_connection = connection
        connection.lockd_fence.is_paused = False

    def check_in(connection: object, record: Any) -> None:
        fence = getattr(connection, "lockd_fence", None)
        if fence and (fence.is_broken if is_shared else fence.must_be_discarded()):
            record.invalidate()

    def require_wrapped(connection: Any, *_: object) -> None:
        if not (hasattr(connection.connection, "lockd_fence") or runs_unfenced(strict=strict)):
            raise InvalidArgument(
                "this connection is not wrapped, so its work would be unfenced: call `lockd.fence` "
                "directly after `create_engine`"
            )

    event.listen(engine, "checkout", check_out)
    event.listen(engine, "before_cursor_execute", require_wrapped)
    # A connection of a shared pool may still have other users when one returns it.
    if not is_shared:
        event.listen(engine, "reset", _pause, insert=True)
    event.listen(engine, "handle_error", _report_broken)
    event.listen(engine, "checkin", check_in)
    event.listen(engine, "close", _close)
    event.listen(engine, "close_detached", _close)
    if driver == "psycopg2":
        event.listen(engine, "do_connect", _connect_psycopg2)
    sqlalchemy_sessions.watch(dialect, strict=strict)


def _check(engine: Engine) -> None:
    require_supported("sqlalchemy")
    if engine.name != "sqlite" and engine.driver not in _DRIVERS:
        raise InvalidArgument(
            f"`lockd.fence` cannot wrap the driver {engine.driver}: use one of "
            + ", ".join(_DRIVERS)
        )
    require_supported(engine.driver)
    if isinstance(engine.pool, QueuePool) and engine.pool.checkedout():
        raise InvalidArgument(
            "this engine has connections in use, which would stay unfenced: call `lockd.fence` "
            "directly after `create_engine`"
        )


def _connect_psycopg2(_: object, __: object, ___: object, parameters: dict[str, Any]) -> None:
    drivers.prepare_psycopg2(parameters)


def _pause(connection: object, _: object, __: object) -> None:
    if fence := getattr(connection, "lockd_fence", None):
        fence.is_paused = True
        fence.carried.guests.clear()


def _report_broken(context: Any) -> None:
    """Have SQLAlchemy discard a connection that the fence has closed, instead of resetting it."""
    connection = context.connection
    if context.is_disconnect or connection is None or connection.closed or connection.invalidated:
        return
    if (fence := getattr(connection.connection, "lockd_fence", None)) and fence.is_broken:
        context.is_disconnect, context.invalidate_pool_on_disconnect = True, False


def _close(connection: object, *_: object) -> None:
    if fence := getattr(connection, "lockd_fence", None):
        fence.carried.abandon()
