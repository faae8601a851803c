"""Keeps a session's instances from hiding the writes of a lock's previous holder.

A session keeps an instance's values even if a later query returns newer ones. So a synchronous
session's columns are expired when a lock begins. An `AsyncSession` cannot load them again by
itself, so its flush is refused instead.
"""

import weakref
from collections.abc import Container, Iterable
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from sqlalchemy import Column, event, inspect, orm

from lockd._errors import InvalidArgument
lazy from lockd._hold import Hold


class _Earlier(NamedTuple):
    """The state of an `AsyncSession`'s instance when a lock began."""

    # The columns that have not been loaded again since.
    loaded: set[str]
    changes: dict[str, object]


_OUTDATED: weakref.WeakKeyDictionary[Any, dict[Hold, _Earlier]] = weakref.WeakKeyDictionary()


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
                # A `query_expression` would not be loaded again.
                stored = (it for it in mapper.column_attrs if isinstance(it.columns[0], Column))
                return {it.key for it in stored} - keys, dialect.is_async
        return set(), False

    deleted = session.deleted
    for instance in session.identity_map.values():
        state = inspect(instance)
        columns, is_async = columns_of(state.mapper)
        if not (loaded := columns & state.dict.keys()):
            continue
        if is_async:
            earlier = _OUTDATED.get(state, {}).items()
            _OUTDATED[state] = {it: known for it, known in earlier if not it.is_released}
            _OUTDATED[state][hold] = _Earlier(
                loaded, _changes(state, is_deleted=instance in deleted)
            )
        elif instance not in deleted and (unchanged := loaded & state.unmodified):
            # Without the names, this would also expire the changed instances that it cascades to.
            session.expire(instance, unchanged)


def check_flush(session: orm.Session, holds: list[Hold]) -> None:
    """Refuse a change that was made under one of these locks, to an instance from before it."""
    if not (holds and _OUTDATED):
        return
    deleted = session.deleted
    for instance in (*session.dirty, *deleted):
        state = inspect(instance)
        for hold in holds:
            loaded, earlier = _OUTDATED.get(state, {}).get(hold, (None, {}))
            changes = _changes(state, is_deleted=instance in deleted) if loaded else {}
            if all(key in earlier and earlier[key] is it for key, it in changes.items()):
                continue
            raise InvalidArgument(
                f"this {type(instance).__name__} was loaded before lock {hold.name}, and may lack "
                "the previous holder's changes, so nothing was flushed: call `await "
                "session.refresh(instance)` under the lock before you change it"
            )


def _changes(state: Any, *, is_deleted: bool) -> dict[str, object]:
    """Return the assigned values, even those that equal the loaded ones, except collections."""
    mapper = state.mapper
    keys = {*mapper.column_attrs.keys(), *(it.key for it in mapper.relationships if not it.uselist)}
    changes = {key: state.dict.get(key) for key in keys - state.unmodified}
    return changes | ({"": None} if is_deleted else {})


def _renew(state: Any, names: Iterable[str] | None) -> None:
    for loaded, _ in _OUTDATED.get(state, {}).values():
        loaded.difference_update(set(loaded) if names is None else names)
