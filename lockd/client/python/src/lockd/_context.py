"""Binds held locks to the `contextvars` context, where wrapped pools find them.

A context has locks, the mark of `without_locks`, or nothing. A lock's binding stays in the copies
of a context after its block has ended, so that the work which outlives the block is refused.
"""

import enum
import mmap
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import filterfalse
from typing import Any, cast, overload

from lockd._decorator import run_within
from lockd._errors import LockLost
from lockd._waiting import current_actor
lazy from lockd._hold import Hold

_BOUND: ContextVar[tuple[Binding, ...]] = ContextVar("lockd_locks", default=())
_IS_MARKED: ContextVar[bool] = ContextVar("lockd_without_locks", default=False)
_IS_MARKED_WHILE: ContextVar[Callable[[], bool]] = ContextVar("lockd_condition", default=bool)
# Serves only for its tokens, which recognize a context. A token of `_BOUND` would keep a copy of
# all outer bindings for each block.
_PROBE: ContextVar[None] = ContextVar("lockd_probe")

# Functions that keep an ORM's cache from hiding the writes of a lock's previous holder.
on_acquire: list[Callable[[Hold], None]] = []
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

    def __init__(self, hold: Hold, turn: int, *, is_lent: bool = False) -> None:
        self._is_lent = is_lent
        # Whether the block begins in ordinary work, for a strict pool and for another one.
        self._begins_ordinary = {
            strict: is_unlocked_allowed(strict=strict) and not any(in_force(strict=strict))
            for strict in (True, False)
        }
        self.hold = hold
        self._turn = turn
        self._ending = Ending.NONE
        # A byte of shared memory, which tells forked processes how the block has ended.
        self._shared_ending: mmap.mmap | None = None
        self._actor = weakref.ref(current_actor())
        self._has_ended_elsewhere = False
        # True only if the block is open and its lock unreleased. Searches skip such a binding.
        self.is_running = True
        # Register before the check, so that a release in another thread is never missed.
        hold.running.add(self)
        if self.is_released or hold.is_inherited:
            self.stop()
        self._token = _PROBE.set(None)
        _BOUND.set(_kept_beside(hold) + (self,))  # noqa: RUF005 (unpacking copies twice)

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
            self._end(Ending.FAILED)
        return self._ending

    @property
    def has_ended(self) -> bool:
        return not self.is_running and (self.is_released or self.ending is not Ending.NONE)

    def has_lapsed(self, *, strict: bool) -> bool:
        """Return whether the work that has inherited this binding is ordinary work again."""
        return self._begins_ordinary[strict] and self.ending is Ending.NORMAL

    def finish(self, *, has_failed: bool) -> None:
        """Record how the block has ended, and leave the context."""
        hold = self.hold
        if has_failed or (not hold.is_inherited and hold.lost.is_set()):
            self._end(Ending.FAILED)
        elif not self._is_lent:
            self._end(Ending.NORMAL)
        self.close()

    @contextmanager
    def noting_loss(self) -> Iterator[None]:
        """Refuse the work that outlives a block whose release finds the lock lost."""
        try:
            yield
        except LockLost:
            self._end(Ending.FAILED)
            raise

    def stop(self) -> None:
        """Note that the block may have ended, so that each search examines this binding."""
        self.is_running = False
        self.hold.running.discard(self)

    def _end(self, ending: Ending) -> None:
        self.stop()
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
        self.stop()
        bindings = _BOUND.get()
        others = _without(bindings, self)
        self._has_ended_elsewhere = others is bindings
        try:
            _PROBE.reset(self._token)
        except ValueError:
            self._has_ended_elsewhere = True
        _BOUND.set(others)
        del self._token
        for join in on_unbind:
            join(self.hold)


def bound() -> list[Binding]:
    """Return the running code's locks, except shared ones and those whose block ended normally."""
    return [
        it
        for it in _BOUND.get()
        if it.hold.permits_writes
        and (it.is_running or (it.applies() and it.ending is not Ending.NORMAL))
    ]


def is_covered_by(holds: list[Hold]) -> bool:
    """Return whether all of the context's blocks are running, and need no lock besides these."""
    known = set(holds)
    for binding in _BOUND.get():
        if not binding.is_running or (binding.hold not in known and binding.hold.permits_writes):
            return False
    return True


def in_force(*, strict: bool) -> Iterator[Binding]:
    """Yield the blocks that the running code is in, and the ended ones that still refuse it."""
    return (
        it
        for it in _BOUND.get()
        if it.is_running or (it.applies() and not it.has_lapsed(strict=strict))
    )


def is_unlocked_allowed(*, strict: bool) -> bool:
    return not strict or _IS_MARKED.get() or _IS_MARKED_WHILE.get()()


def runs_unfenced(*, strict: bool) -> bool:
    """Return whether a pool passes the running code's statements on as they are."""
    if _BOUND.get() and (bindings := list(in_force(strict=strict))):
        return not any(it.hold.permits_writes or it.has_ended for it in bindings)
    return is_unlocked_allowed(strict=strict)


def mark() -> None:
    """Give the current context the mark of `without_locks` for good. Its locks stay."""
    _IS_MARKED.set(True)


def mark_while(condition: Callable[[], bool]) -> None:
    """Give the current context that mark for each statement at which `condition` holds."""
    _IS_MARKED_WHILE.set(condition)


def forget_ended() -> None:
    """Drop the ended blocks that a new request has inherited from an earlier one."""
    _BOUND.set(tuple(it for it in _BOUND.get() if not it.ending))


def _without(bindings: tuple[Binding, ...], binding: Binding) -> tuple[Binding, ...]:
    """Return the other bindings, or the same tuple if it lacks this one."""
    if bindings and bindings[-1] is binding:
        return bindings[:-1]
    try:
        at = bindings.index(binding)
    except ValueError:
        return bindings
    return bindings[:at] + bindings[at + 1 :]


def _kept_beside(hold: Hold) -> tuple[Binding, ...]:
    """Return the context's bindings, without the ended ones that a new lock replaces.

    A lost lock stays while its block runs. Otherwise a reentrant function would write for the stale
    job under a fresh grant.
    """
    bindings = _BOUND.get()
    stopped = [it for it in bindings if not it.is_running]
    dropped = {it for it in stopped if not it.applies()}
    ended = [it for it in stopped if it not in dropped and it.has_ended]
    for binding in ended:
        if all(it in hold.tokens or _is_held(it, bindings) for it in binding.hold.tokens):
            dropped.add(binding)
    # A chain of tasks would collect normally ended blocks without bound. Keep the first of those
    # that every pool refuses, and the first of those that only a strict pool refuses.
    normal = [it for it in ended if it.ending is Ending.NORMAL and it not in dropped]
    refusing = [
        next((it for it in normal if not it.has_lapsed(strict=strict)), None)
        for strict in (True, False)
    ]
    dropped.update(it for it in normal if it not in refusing)
    return tuple(filterfalse(dropped.__contains__, bindings)) if dropped else bindings


def _is_held(name: str, bindings: tuple[Binding, ...]) -> bool:
    return any(name in it.hold.tokens and it.applies() and not it.has_ended for it in bindings)


@contextmanager
def lending(hold: Hold, turn: int) -> Iterator[None]:
    binding = Binding(hold, turn, is_lent=True)
    try:
        yield
    finally:
        binding.close()


@contextmanager
def unbinding(hold: Hold) -> Iterator[None]:
    """Surround a release, which ends the block that `acquire()` has begun, if any."""
    binding, hold.binding = hold.binding, None
    if binding is None:
        yield
        return
    binding.finish(has_failed=False)
    with binding.noting_loss():
        yield


@overload
def without_locks() -> _Unbound: ...
@overload
def without_locks[F: Callable[..., Any]](function: F) -> F: ...
def without_locks(function: Any = None) -> Any:
    """Allow work without a lock, in a `with` block or in each call of the returned function.

    That work leaves the caller's locks, so wrapped pools present no ticket. A lock that it takes
    fences as usual, and a transaction that a lock has already joined stays fenced.
    """
    return _Unbound() if function is None else run_within(function, _Unbound)


class _Unbound:
    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        return cast("F", run_within(function, _Unbound))

    def __enter__(self) -> None:
        self._before, self._was_marked = _BOUND.get(), _IS_MARKED.get()
        _BOUND.set(())
        _IS_MARKED.set(True)

    def __exit__(self, *_: object) -> None:
        _IS_MARKED.set(self._was_marked)
        _BOUND.set((*self._before, *_BOUND.get()))
