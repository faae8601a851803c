"""Engines, session factories, sessions and connections of SQLAlchemy 2."""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

from sqlalchemy import event, orm, text, util
from sqlalchemy.engine import Connection, Engine

from lockd import _drivers
from lockd._drivers import sql
from lockd._errors import InvalidArgument
from lockd._shown import forget

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from lockd._block import Block, Transaction
    from lockd._hold import Hold

_PRESENT = text(sql.postgres_for_transaction(":tickets"))

# The key under which this module keeps its state in the `info` of sessions and connections.
_INFO = "lockd"


def resolve(target: Any) -> tuple[object, bool]:
    if hasattr(target, "session_factory"):
        # A scoped session.
        target = target()
    return target, not hasattr(target, "in_transaction")


@contextmanager
def transaction(target: Any, block: Block) -> Iterator[Any]:
    if isinstance(target, (orm.Session, Connection)):
        with _fence(target, block, block.transaction.end):
            yield target
        return
    # Objects stay readable after the block, when their session is closed.
    is_engine = isinstance(target, Engine)
    session = orm.Session(target, expire_on_commit=False) if is_engine else target()
    with session, transaction(session, block):
        yield session


@asynccontextmanager
async def transaction_async(target: Any, block: Block) -> AsyncIterator[Any]:
    # This module needs greenlet, which synchronous programs may lack.
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession  # noqa: PLC0415

    if not hasattr(target, "in_transaction"):
        is_engine = isinstance(target, AsyncEngine)
        session = AsyncSession(target, expire_on_commit=False) if is_engine else target()
        async with session, transaction_async(session, block):
            yield session
        return
    inner = target.sync_session if isinstance(target, AsyncSession) else target.sync_connection
    fence = _fence(inner, block, lambda: util.await_only(block.transaction.end_async()))
    await target.run_sync(lambda _: fence.__enter__())
    try:
        yield target
    except BaseException as error:
        await target.run_sync(lambda _, it: fence.__exit__(type(it), it, it.__traceback__), error)
        raise
    await target.run_sync(lambda _: fence.__exit__(None, None, None))


@contextmanager
def _fence(target: Any, block: Block, end: Callable[[], None]) -> Iterator[None]:
    if isinstance(target, Connection):
        with _fence_connection(target, block):
            yield
    else:
        with _fence_session(target, block, end):
            yield


@contextmanager
def _fence_connection(connection: Connection, block: Block) -> Iterator[None]:
    if not block.is_nested and getattr(connection, "_trans_context_manager", None):
        raise sql.in_transaction_block()
    ends = connection.begin_nested() if block.is_nested else connection
    with sql.committing(ends.commit, ends.rollback, connection.invalidate):
        _present(connection, block.tickets())
        yield


@contextmanager
def _fence_session(session: orm.Session, block: Block, end: Callable[[], None]) -> Iterator[None]:
    if block.is_nested or _has_explicit_transaction(session):
        # Before the savepoint, which flushes pending changes.
        _present(session.connection(), block.tickets())
        if not block.is_nested:
            block.is_joined = True
            _Listener.of(session).on_end = end
        savepoint = session.begin_nested()
        with sql.committing(savepoint.commit, savepoint.rollback, session.invalidate):
            session.expire_all()
            yield
        return
    bind = session.bind
    is_external = isinstance(bind, Connection) and bind.in_transaction()
    if is_external and not session.in_transaction() and block.tickets():
        raise sql.in_transaction_block()
    with sql.committing(session.commit, session.rollback, session.invalidate):
        connection = session.connection()
        _present(connection, block.tickets())
        # Objects that were loaded before the lock was held may be out of date.
        session.flush()
        session.expire_all()
        listener = _Listener.of(session)
        listener.presenting = connection.engine, block.transaction
        try:
            yield
            # After a commit in the block, this may begin the last transaction.
            session.flush()
        finally:
            listener.presenting = None


def _has_explicit_transaction(session: orm.Session) -> bool:
    """Return whether the caller has begun a transaction that it will end itself."""
    current = session.get_transaction()
    is_explicit = current is not None and current.origin.name != "AUTOBEGIN"
    return is_explicit or session.in_nested_transaction()


class _Listener:
    """Follows the transactions of one session. Listeners cannot be removed during an event."""

    def __init__(self) -> None:
        # Set during a block, so that it can continue after `session.commit()`.
        self.presenting: tuple[Engine, Transaction] | None = None
        self.on_end: Callable[[], None] | None = None

    @staticmethod
    def of(session: orm.Session) -> _Listener:
        listener: _Listener | None = session.info.get(_INFO)
        if listener is None:
            listener = session.info[_INFO] = _Listener()
            event.listen(session, "after_begin", listener.began)
            event.listen(session, "after_transaction_end", listener.ended)
        return listener

    def began(self, _: object, begun: orm.SessionTransaction, connection: Connection) -> None:
        if self.presenting and self.presenting[0] is connection.engine and not begun.nested:
            _present(connection, self.presenting[1].tickets())

    def ended(self, _: object, ended: orm.SessionTransaction) -> None:
        if ended.parent is None and self.on_end is not None:
            end, self.on_end = self.on_end, None
            end()


def _present(connection: Connection, tickets: str) -> None:
    if not tickets:
        return
    dialect = connection.dialect.name
    if dialect not in ("postgresql", "mysql", "mariadb"):
        raise sql.no_gateway(dialect)
    if _is_autocommit(connection.connection.dbapi_connection):
        raise InvalidArgument("`lock.fenced(..)` needs a transaction: do not use AUTOCOMMIT for it")
    if dialect == "postgresql":
        result = connection.execute(_PRESENT, {"tickets": tickets})
        sql.require(sql.postgres_accepted(result.scalar_one()))
    else:
        result = connection.exec_driver_sql(sql.mysql_for_transaction(tickets))
        sql.require(sql.mysql_accepted(result.rowcount))


def _is_autocommit(dbapi: Any) -> bool:
    # The MySQL drivers have methods where the others have an attribute.
    value = dbapi.get_autocommit() if hasattr(dbapi, "get_autocommit") else dbapi.autocommit
    return value is True


def show(target: Any, hold: Hold) -> None:
    target, is_pool = resolve(target)
    if is_pool:
        raise TypeError(f"{type(target)} is no connection: use `lock.fenced(engine)`")
    inner = _watch(target if isinstance(target, Connection) else target.connection())
    _drivers.find(inner)[0].show(inner, hold)


async def show_async(target: Any, hold: Hold) -> None:
    target, is_pool = resolve(target)
    if is_pool:
        raise TypeError(f"{type(target)} is no connection: use `lock.fenced(engine)`")
    connection = target if hasattr(target, "get_raw_connection") else await target.connection()
    inner = await connection.run_sync(_watch)
    await _drivers.find(inner)[0].show_async(inner, hold)


def _watch(connection: Connection) -> Any:
    """Have the pool take tickets back from this connection. Return the driver's connection."""
    pool = connection.engine.pool
    if not event.contains(pool, "reset", _take_back):
        event.listen(pool, "reset", _take_back)
    inner = connection.connection.driver_connection
    connection.info[_INFO] = inner, connection.dialect.name
    return inner


def _take_back(dbapi: Any, record: Any, state: Any = None) -> None:
    """Drop the session's tickets. The pool discards a connection on which this fails."""
    if record is None or _INFO not in record.info:
        return
    inner, dialect = record.info.pop(_INFO)
    forget(inner)
    # SQLAlchemy 1.4 passes no state.
    if state is not None and state.terminate_only:
        return
    dbapi.rollback()
    if dialect != "postgresql":
        sql.execute(dbapi, sql.MYSQL_RESET)
        return
    before, dbapi.autocommit = dbapi.autocommit, True
    sql.execute(dbapi, sql.POSTGRES_RESET)
    dbapi.autocommit = before
