"""Binds held locks to the `contextvars` context, where wrapped pools find them."""

from __future__ import annotations

import enum
import logging
import mmap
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


class Ending(enum.IntEnum):
    """How the block that took a lock has ended. A lent lock has no such block."""

    NONE = 0
    NORMAL = 1
    # The block has raised an exception, or its lock was lost.
    FAILED = 2


class Binding:
    """A lock in the current context, and in the copies that are made of it until `close`."""

    # Whether this process has logged a statement that has outlived its block.
    has_warned = False

    def __init__(self, hold: Hold, turn: int) -> None:
        self.hold = hold
        self._turn = turn
        self._ending = Ending.NONE
        # A byte of shared memory, which tells forked processes how the block has ended.
        self._shared_ending: mmap.mmap | None = None
        self._actor = weakref.ref(current_actor())
        self._has_ended_elsewhere = False
        self._token = _BOUND.set((*_kept_beside(hold), self))

    @property
    def is_released(self) -> bool:
        return self.hold.has_ended(self._turn)

    @property
    def ending(self) -> Ending:
        hold = self.hold
        if hold.is_inherited:
            shared = self._shared_ending
            return self._ending if shared is None else max(self._ending, Ending(shared[0]))
        if self._ending is Ending.NORMAL and hold.lost.is_set():
            self.end(Ending.FAILED)
        return self._ending

    def end(self, ending: Ending) -> None:
        self._ending = ending
        if self._shared_ending is not None and not self.hold.is_inherited:
            self._shared_ending[0] = ending

    def share_with_child(self) -> None:
        self.hold.share_with_child()
        if self._shared_ending is None:
            self._shared_ending = mmap.mmap(-1, 1)
            self._shared_ending[0] = self._ending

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
    """Return the running code's locks, except shared ones and those whose block ended normally."""
    return [it for it in _writing() if it.ending is not Ending.NORMAL]


def outlived() -> list[Hold]:
    """Return the inherited locks whose blocks ended normally, or none once lockd has warned."""
    if Binding.has_warned:
        return []
    return [it.hold for it in _writing() if it.ending is Ending.NORMAL]


def warn_outlived(hold: Hold) -> None:
    Binding.has_warned = True
    logging.getLogger("lockd").warning(
        "lock %s: a statement started after the lock's block had ended, so it runs without that "
        "lock and is not fenced. If it belongs to the job, await it in the block, or `lend` the "
        "lock to it. This is logged once.",
        hold.name,
    )


def _writing() -> list[Binding]:
    return [it for it in _BOUND.get() if it.applies() and it.hold.permits_writes]


def _kept_beside(hold: Hold) -> list[Binding]:
    """Return the context's bindings, without the ended ones that a new lock replaces.

    A lost lock stays while its block runs. Otherwise a reentrant function would write for the stale
    job under a fresh grant.
    """
    bindings = [it for it in _BOUND.get() if it.applies()]
    ended = [it for it in bindings if it.ending or it.is_released]
    if not ended:
        return bindings
    held = set(hold.tokens).union(*(it.hold.tokens for it in bindings if it not in ended))
    replaced = [it for it in ended if held.issuperset(it.hold.tokens)]
    # Keep only the latest lock whose block has ended normally. One is enough for the warning, and a
    # chain of tasks would otherwise collect them without bound.
    replaced += [it for it in ended if it.ending is Ending.NORMAL][:-1]
    return [it for it in bindings if it not in replaced]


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
