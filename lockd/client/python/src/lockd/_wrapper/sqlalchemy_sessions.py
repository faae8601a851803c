"""Follows the SQLAlchemy sessions of a lock's holder.

It keeps a lock for the changes that a session has not flushed when the block ends, and tells
`sqlalchemy_cache` of each new lock.
"""

import weakref
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from sqlalchemy import event, orm

from lockd._carried import Joined
from lockd._context import bound, on_acquire, on_unbind
from lockd._coroutines import run
from lockd._hold import Hold, release_all
from lockd._waiting import current_actor
from lockd._wrapper import sqlalchemy_cache
lazy from lockd._wrapper.wire import Wire

# The dialects of the wrapped engines, each with its engine's option `strict`.
wrapped_dialects: weakref.WeakKeyDictionary[object, bool] = weakref.WeakKeyDictionary()

# Weak references to the sessions that this context has used, each with its thread or task.
_USED: ContextVar[tuple[tuple[Any, Any], ...]] = ContextVar("lockd_sessions", default=())
_UNFLUSHED: weakref.WeakKeyDictionary[orm.Session, _Unflushed] = weakref.WeakKeyDictionary()


def watch(dialect: object, *, strict: bool) -> None:
    wrapped_dialects[dialect] = strict
    if _join_changes not in on_unbind:
        on_acquire.append(_distrust_caches)
        on_unbind.append(_join_changes)
        sqlalchemy_cache.watch()
        event.listen(orm.Session, "after_transaction_create", _note_use)
        event.listen(orm.Session, "after_attach", _note_use)
        event.listen(orm.Session, "before_flush", _before_flush)
        event.listen(orm.Session, "after_transaction_end", _after_end)


class _Unflushed(Joined):
    def __init__(self, session: orm.Session) -> None:
        super().__init__()
        self.finalizer = weakref.finalize(session, self.abandon)
        self.finalizer.atexit = False
        self.is_async = False
        # The connection of the last flush.
        self.wire: Wire | None = None


def _note_use(session: orm.Session, _: object) -> None:
    used, entry = _USED.get(), (weakref.ref(session), weakref.ref(current_actor()))
    if entry not in used:
        _USED.set((*(it for it in used if _is_in_use(it[0]())), entry))


def _is_in_use(session: orm.Session | None) -> bool:
    return session is not None and (session.in_transaction() or bool(session.identity_map))


def _own_sessions() -> Iterator[orm.Session]:
    for reference, actor in _USED.get():
        if (session := reference()) is not None and actor() is current_actor():
            yield session


def _distrust_caches(hold: Hold) -> None:
    for session in _own_sessions():
        sqlalchemy_cache.distrust(session, hold, wrapped_dialects)


def _join_changes(hold: Hold) -> None:
    for session in _own_sessions():
        if hold.permits_writes and (binds := _changed_binds(session)):
            if session not in _UNFLUSHED:
                _UNFLUSHED[session] = _Unflushed(session)
            _UNFLUSHED[session].is_async = any(it.dialect.is_async for it in binds)
            _UNFLUSHED[session].join([hold])


def _changed_binds(session: orm.Session) -> set[Any]:
    """Return the wrapped engines and connections to which the next flush will write."""
    binds = set()
    for mapper in set(map(orm.object_mapper, [*session.new, *session.dirty, *session.deleted])):
        # The flush reports a missing bind. An error here would prevent the lock's release.
        with suppress(Exception):
            binds.add(session.get_bind(mapper))
    return {it for it in binds if it.dialect in wrapped_dialects}


def _before_flush(session: orm.Session, *_: object) -> None:
    unflushed = _UNFLUSHED.get(session)
    kept = unflushed.holds if unflushed else []
    sqlalchemy_cache.check_flush(session, [*kept, *(it.hold for it in bound())])
    if unflushed is None:
        return
    for bind in _changed_binds(session):
        pooled: Any = session.connection(bind_arguments={"bind": bind}).connection
        pooled.lockd_fence.carried.invite(unflushed)
        unflushed.wire = pooled.lockd_fence.wire


def _after_end(session: orm.Session, ended: orm.SessionTransaction) -> None:
    if ended.parent is None and (unflushed := _UNFLUSHED.pop(session, None)):
        unflushed.finalizer.detach()
        if unflushed.wire:
            run(unflushed.wire.release(unflushed.leave()))
        else:
            # Under asyncio, a listener can wait only through a connection's `run_async`.
            release_all(unflushed.leave(), waits=not unflushed.is_async)
