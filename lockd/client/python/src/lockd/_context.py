"""Binds held locks to the `contextvars` context, where wrapped pools find them."""

from __future__ import annotations

import weakref
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from lockd._decorator import run_within
from lockd._waiting import current_actor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lockd._hold import Hold

F = TypeVar("F", bound="Callable[..., Any]")

_BOUND: ContextVar[tuple[Binding, ...]] = ContextVar("lockd_locks", default=())

# Functions that let a lock join an ORM's unflushed changes before its block ends.
on_unbind: list[Callable[[Hold], None]] = []


class Binding:
    """A lock in the current context, and in the copies that are made of it until `close`."""

    def __init__(self, hold: Hold, turn: int) -> None:
        self.hold = hold
        self._turn = turn
        self._actor = weakref.ref(current_actor())
        self._has_ended_elsewhere = False
        self._token = _BOUND.set((*(it for it in _BOUND.get() if it.applies()), self))

    @property
    def is_released(self) -> bool:
        return self.hold.has_ended(self._turn)

    def applies(self) -> bool:
        """Return false for the code after a block whose end could not change that context."""
        return not (self._has_ended_elsewhere and self._actor() is current_actor())

    def close(self) -> None:
        # Blocks may end out of order, so the token serves only to recognize the context.
        others = tuple(it for it in _BOUND.get() if it is not self)
        self._has_ended_elsewhere = self not in _BOUND.get()
        try:
            _BOUND.reset(self._token)
        except ValueError:
            self._has_ended_elsewhere = True
        _BOUND.set(others)
        del self._token
        for join in on_unbind:
            join(self.hold)


def bound() -> list[Binding]:
    """Return the running code's locks, except for the shared ones."""
    return [it for it in _BOUND.get() if it.applies() and it.hold.permits_writes]


@contextmanager
def lending(hold: Hold, turn: int) -> Iterator[None]:
    binding = Binding(hold, turn)
    try:
        yield
    finally:
        binding.close()


@overload
def without_locks() -> _Unbound: ...
@overload
def without_locks(function: F) -> F: ...
def without_locks(function: Any = None) -> Any:
    """Leave the caller's locks, in a `with` block or in each call of the returned function.

    Wrapped pools then present no ticket. A transaction that a lock has already joined stays fenced.
    """
    return _Unbound() if function is None else run_within(function, _Unbound)


class _Unbound:
    def __call__(self, function: F) -> F:
        return cast("F", run_within(function, _Unbound))

    def __enter__(self) -> None:
        self._before = _BOUND.get()
        _BOUND.set(())

    def __exit__(self, *_: object) -> None:
        _BOUND.set((*self._before, *_BOUND.get()))
