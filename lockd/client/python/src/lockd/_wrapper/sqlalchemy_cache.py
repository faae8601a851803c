"""Keeps a session's instances from hiding the writes of a lock's previous holder.

A session keeps an instance's values even if a later query returns newer ones. So a synchronous
session's columns are expired when a lock begins. An `AsyncSession` cannot load them again by
itself, so its flush is refused instead.
"""

import weakref
from collections.abc import Container, Iterable
from contextlib import suppress
from functools import cache
from typing import Any

from sqlalchemy import event, inspect, orm

from lockd._errors import InvalidArgument
lazy from lockd._hold import Hold

# For each instance of an `AsyncSession`, the columns that were loaded before each lock.
_OUTDATED: weakref.WeakKeyDictionary[Any, dict[Hold, set[str]]] = weakref.WeakKeyDictionary()


def watch() -> None:
    event.listen(orm.Mapper, "refresh", lambda state, _, names: _renew(state, names), raw=True)
    event.listen(orm.Mapper, "expire", _renew, raw=True)


def distrust(session: orm.Session, hold: Hold, dialects: Container[object]) -> None:
    """Deal with the instances that a session has when a lock begins."""

    @cache
    def columns_of(mapper: orm.Mapper[Any]) -> tuple[set[str], bool]:
        # A flush reports a missing bind, and a version column has its own check.
        with suppress(Exception):
            dialect = session.get_bind(mapper).dialect
            if dialect in dialects and mapper.version_id_col is None:
                keys = {mapper.get_property_by_column(it).key for it in mapper.primary_key}
                return {it.key for it in mapper.column_attrs} - keys, dialect.is_async
        return set(), False

    deleted = session.deleted
    for instance in session.identity_map.values():
        state = inspect(instance)
        columns, is_async = columns_of(state.mapper)
        if not (loaded := columns & state.dict.keys()):
            continue
        if is_async:
            earlier = _OUTDATED.get(state, {}).items()
            _OUTDATED[state] = {it: names for it, names in earlier if not it.is_released}
            _OUTDATED[state][hold] = loaded
        elif instance not in deleted and (unchanged := loaded & state.unmodified):
            # Without the names, this would also expire the changed instances that it cascades to.
            session.expire(instance, unchanged)


def check_flush(session: orm.Session, holds: list[Hold]) -> None:
    """Refuse to write an instance that is older than one of these locks."""
    if not (holds and _OUTDATED):
        return
    changed = (it for it in session.dirty if session.is_modified(it, include_collections=False))
    for instance in (*changed, *session.deleted):
        outdated = _OUTDATED.get(inspect(instance), {})
        if hold := next((it for it in holds if outdated.get(it)), None):
            raise InvalidArgument(
                f"this {type(instance).__name__} was loaded before lock {hold.name}, and may lack "
                "the previous holder's changes, so nothing was flushed: call `await "
                "session.refresh(instance)` under the lock before you change it"
            )


def _renew(state: Any, names: Iterable[str] | None) -> None:
    for outdated in _OUTDATED.get(state, {}).values():
        outdated.difference_update(set(outdated) if names is None else names)
