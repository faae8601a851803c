"""Engines, session factories, sessions and connections of SQLAlchemy 2."""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager, suppress
from copy import copy
from typing import TYPE_CHECKING, Any

from sqlalchemy import event, orm
from sqlalchemy.engine import Connection, Engine

from lockd import _drivers
from lockd._drivers import Target, sql
from lockd._drivers.link import Link, run
from lockd._drivers.sqlalchemy_hooks import Follower, own_session_class
from lockd._drivers.versions import private_field
from lockd._errors import InvalidArgument
from lockd._shown import forget

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from lockd._block import Block
    from lockd._hold import Hold

# The key under which `show` keeps its state in the `info` of connections.
_INFO = "lockd"


def resolve(target: Any) -> Target:
    if hasattr(target, "session_factory"):
        # The target is a SQLAlchemy scoped session; calling it returns the actual session.
        return Target(target())
    if hasattr(target, "in_transaction"):
        return Target(target, is_private=isinstance(target, orm.Session))
    engine = _engine(target)
    return Target(target, target if engine is None else engine.pool)


def _engine(factory: Any) -> Engine | None:
    """Return the only engine behind an engine or a `sessionmaker`."""
    options = getattr(factory, "kw", {"bind": factory})
    binds = {options.get("bind"), *(options.get("binds") or {}).values()} - {None}
    engine = getattr(bind := binds.pop(), "sync_engine", bind) if len(binds) == 1 else None
    return engine if isinstance(engine, Engine) else None


@contextmanager
def transaction(target: Any, block: Block) -> Iterator[Any]:
    if isinstance(target, (orm.Session, Connection)):
        with _fence(target, block):
            yield target
        return
    # Disable expiry on commit, so that ORM objects stay readable after the block has closed their
    # session.
    if isinstance(target, Engine):
        session = own_session_class(orm.Session)(target, expire_on_commit=False)
    else:
        factory = copy(target)
        factory.class_ = own_session_class(target.class_)
        session = factory()
    with session, transaction(session, block):
        yield session


@asynccontextmanager
async def transaction_async(target: Any, block: Block) -> AsyncIterator[Any]:
    # SQLAlchemy's asyncio module is imported late because it needs greenlet, which synchronous
    # programs may lack.
    from sqlalchemy.ext.asyncio import (  # noqa: PLC0415
        AsyncEngine,
        AsyncSession,
        async_sessionmaker,
    )

    if not hasattr(target, "in_transaction"):
        if isinstance(target, AsyncEngine):
            target = async_sessionmaker(target, expire_on_commit=False)
        base = target.kw.get("sync_session_class") or target.class_.sync_session_class
        session = target(sync_session_class=own_session_class(base))
        async with session, transaction_async(session, block):
            yield session
        return
    inner = target.sync_session if isinstance(target, AsyncSession) else target.sync_connection
    fence = _fence(inner, block)
    await target.run_sync(lambda _: fence.__enter__())
    try:
        yield target
    except BaseException as error:
        await target.run_sync(lambda _, it: fence.__exit__(type(it), it, it.__traceback__), error)
        raise
    await target.run_sync(lambda _: fence.__exit__(None, None, None))


@contextmanager
def _fence(target: Any, block: Block) -> Iterator[None]:
    followed = block.transaction
    if block.is_nested:
        _check_same_options(block)
    else:
        followed.is_joined = _joins(target, block)
        followed.adapter = Follower(target, followed)
    with _committing(target, block):
        # Present the tickets before creating a savepoint, which flushes pending changes.
        followed.adapter.present()
        if block.commits:
            _forget_reads(target)
            yield
        else:
            with _savepoint(target, block):
                _forget_reads(target)
                yield


@contextmanager
def _committing(target: Any, block: Block) -> Iterator[None]:
    """End the transaction with the block, unless an outer block or the caller will end it."""
    try:
        yield
        if block.commits and target.in_transaction():
            _check_active(target, block)
            target.commit()
    except BaseException:
        if block.commits:
            is_rolled_back = False
            try:
                with suppress(Exception):
                    target.rollback()
                    is_rolled_back = True
            finally:
                if not is_rolled_back:
                    with suppress(Exception):
                        target.invalidate()
        raise


@contextmanager
def _savepoint(target: Any, block: Block) -> Iterator[None]:
    followed = block.transaction
    savepoint, made_at = target.begin_nested(), followed.ended

    def exists() -> bool:
        return bool(savepoint.is_active or target.get_nested_transaction() is savepoint)

    try:
        yield
        _check_active(target, block)
        run(followed.adapter.channel.check_not_failed())
        if exists():
            savepoint.commit()
        elif followed.ended != made_at and not block.commits:
            if isinstance(target, orm.Session):
                target.flush()
            run(followed.adapter.channel.withdraw(block))
    except BaseException:
        if followed.is_closed:
            raise
        is_undone = False
        try:
            with suppress(Exception):
                if exists():
                    savepoint.rollback()
                    is_undone = True
                elif followed.ended != made_at:
                    # The current transaction began in this block, so it has no other work.
                    target.rollback()
                    block.withdraw()
                    is_undone = True
        finally:
            followed.adapter.channel.is_doomed |= not is_undone
        raise


def _forget_reads(target: Any) -> None:
    """Expire the objects that were loaded before the lock was held, since they may be stale."""
    if isinstance(target, orm.Session):
        target.flush()
        target.expire_all()


def _check_active(target: Any, block: Block) -> None:
    # A failed flush deactivates a session, and a failed commit a connection's transaction.
    state = target if isinstance(target, orm.Session) else target.get_transaction()
    if state is not None and not state.is_active:
        raise sql.aborted(block.transaction)


def _joins(target: Any, block: Block) -> bool:
    """Return whether the caller has begun a transaction that it will end itself."""
    if isinstance(target, Connection):
        if private_field(target, "_trans_context_manager"):
            raise sql.in_transaction_block()
        return False
    current = target.get_transaction()
    if current is not None:
        return bool(current.origin.name != "AUTOBEGIN" or target.in_nested_transaction())
    is_external = isinstance(target.bind, Connection) and target.bind.in_transaction()
    if is_external and block.transaction.tickets():
        raise sql.in_transaction_block()
    return False


def _check_same_options(block: Block) -> None:
    """Refuse to join by an engine whose options, such as a schema, the outer session lacks."""
    inner, outer = _engine(block.source), _engine(block.transaction.source)
    if inner and outer and inner.get_execution_options() != outer.get_execution_options():
        raise InvalidArgument(
            "this engine shares its pool with the enclosing `fenced` block, but has other "
            "execution options: pass the session of that block, or an engine with its own pool"
        )


def show(target: Any, hold: Hold) -> None:
    target, pool, *_ = resolve(target)
    if pool is not None:
        raise TypeError(f"{type(target)} is not a connection: use `lock.fenced(engine)`")
    inner = _watch(target if isinstance(target, Connection) else target.connection())
    _drivers.find(inner)[0].show(inner, hold)


async def show_async(target: Any, hold: Hold) -> None:
    target, pool, *_ = resolve(target)
    if pool is not None:
        raise TypeError(f"{type(target)} is not a connection: use `lock.fenced(engine)`")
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
    # SQLAlchemy 1.4 passes no `state` argument to this listener.
    if state is not None and state.terminate_only:
        return
    dbapi.rollback()
    if dialect != "postgresql":
        run(Link(dbapi).execute(sql.MYSQL_RESET))
        return
    before, dbapi.autocommit = dbapi.autocommit, True
    run(Link(dbapi).execute(sql.POSTGRES_RESET))
    dbapi.autocommit = before
