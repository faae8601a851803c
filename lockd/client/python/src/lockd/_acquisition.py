"""How locks are acquired: by `with` or `async with`, by `acquire()` or `await`, or by decorator."""

import threading
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple
from weakref import WeakSet

from lockd import _forgotten, _lockd
from lockd._context import Binding, on_acquire
from lockd._decorator import decorate, fill_name
from lockd._errors import Error, widen_outcome
from lockd._fencing import Fencing
from lockd._hold import Hold, check_not_deferred, release_all, release_kept_for_tests, take_deferred
from lockd._lock import Lock
from lockd._refusals import is_stale, lock_lost_and_driver_error, may_be_fence
from lockd._waiting import current_actor, wait, wait_async
lazy from lockd._sessions import Sessions


class Wanted(NamedTuple):
    """The locks of an acquisition."""

    # Builds the acquisition from a session and the lists `names` and `shared`.
    begin: Callable[[_lockd.Session, list[str], list[str]], _lockd.Acquisition]
    names: list[str]
    shared: list[str]
    # Whether one of several locks or permits is enough.
    is_any: bool = False
    # Whether a block lends the lock, so that work which outlives the block is always refused.
    lends: bool = False


class _Kept(NamedTuple):
    """The result of an `acquire()` or `await`, and the thread or task that asked."""

    result: Lock
    actor: object


class Acquisition(Fencing):
    """Locks that are not held yet. Make one for each `with` block."""

    def __init__(self, sessions: Sessions, wanted: Wanted, options: dict[str, Any]) -> None:
        for name in [*wanted.names, *wanted.shared]:
            if not isinstance(name, str):
                raise TypeError(f"the name of a lock is a str, not {type(name).__name__}")
        self._sessions = sessions
        self._wanted = wanted
        self._options = options
        # The lock of the `with` block, and the thread or task that entered the block.
        self._hold: Hold | None = None
        self._entered_by: object = None
        # This mutex is held from before the wait for the lockd lock until the end of the `with`
        # block.
        self._block = threading.Lock()
        self._kept: dict[Hold, _Kept] = {}
        self._actors: WeakSet[object] = WeakSet()

    def acquire(self) -> Lock:
        """Acquire until `release()` is called on this object or on the result.

        Until then, the lock fences the caller's work on wrapped pools, as in a `with` block. It
        stays held even if the program drops both objects. The client then logs a warning, and its
        next request for that lock raises `Deadlock`.
        """
        return self._keep(self._acquire())

    def __await__(self) -> Generator[object, None, Lock]:
        return self._keep_async().__await__()

    def release(self, *, wait: bool = True) -> None:
        """Release the lock that `acquire()` took. Raises `LockLost` as `Lock.release` does."""
        self._take_kept().release(wait=wait)

    async def arelease(self, *, wait: bool = True) -> None:
        await self._take_kept().arelease(wait=wait)

    def _own_hold(self) -> Hold:
        """Return the lock that this thread or task has acquired."""
        actor = current_actor()
        # Never use the lock of another thread or task: a late holder would write under its
        # successor's ticket.
        kept = [(hold, it.actor) for hold, it in self._kept.copy().items()]
        for hold, its_actor in [(self._hold, self._entered_by), *kept][::-1]:
            if hold is not None and its_actor is actor and not hold.is_released:
                return hold
        raise RuntimeError(
            f"this thread or task does not hold the lock {self._names}: call `acquire()` first, or "
            "call `fenced` on the lock that `acquire()` returned"
        )

    def __call__[T](self, function: Callable[..., T]) -> Callable[..., T]:
        """Decorate a function or coroutine function, so that each call holds the lock.

        `{order}` in a name stands for the argument `order`. A parameter called `lock` receives the
        held lock. An argument without a text of its own, such as a plain object or an `Enum`, is
        refused: write `{order.id}` or `{region.value}`.
        """
        wanted = self._wanted

        def for_call(arguments: Mapping[str, object]) -> Acquisition:
            names = [fill_name(name, arguments) for name in wanted.names]
            shared = [fill_name(name, arguments) for name in wanted.shared]
            filled = wanted._replace(names=names, shared=shared)
            return Acquisition(self._sessions, filled, self._options)

        return decorate(function, [*wanted.names, *wanted.shared], for_call)

    def __enter__(self) -> Lock:
        with self._entering():
            self._hold = self._acquire()
        self._binding = self._bind(self._hold)
        return Lock(self._hold)

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        binding = self._end_block(error)
        hold = binding.hold
        if error is None:
            with binding.noting_loss():
                hold.release()
            return
        widen_outcome(error, hold.outcome)
        try:
            if hold.has_joined_pool and (
                is_stale(error) or (may_be_fence(error) and hold.is_taken_away())
            ):
                raise lock_lost_and_driver_error(hold, error) from error
        finally:
            # Ignore a failed release, because the `with` block's own exception is more informative.
            with suppress(Error):
                hold.release()

    async def __aenter__(self) -> Lock:
        with self._entering():
            self._hold = await self._acquire_async()
        self._binding = self._bind(self._hold)
        return Lock(self._hold)

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        binding = self._end_block(error)
        hold = binding.hold
        if error is None:
            with binding.noting_loss():
                await hold.arelease()
            return
        widen_outcome(error, hold.outcome)
        try:
            if hold.has_joined_pool and (
                is_stale(error) or (may_be_fence(error) and await hold.is_taken_away_async())
            ):
                raise lock_lost_and_driver_error(hold, error) from error
        finally:
            with suppress(Error):
                await hold.arelease()

    @property
    def _names(self) -> str:
        return ", ".join([*self._wanted.names, *self._wanted.shared])

    @property
    def _identity(self) -> object:
        _, names, shared, is_any, _ = self._wanted
        return set(names), set(shared), is_any, self._options.get("owner")

    def _acquire(self) -> Hold:
        session = self._sessions.get()
        kept = take_deferred(session, self._identity, self._options.get("at_most"))
        return kept or self._granted(wait(self._request(session)), session)

    async def _acquire_async(self) -> Hold:
        session = await self._sessions.get_async()
        kept = take_deferred(session, self._identity, self._options.get("at_most"))
        return kept or self._granted(await wait_async(self._request(session)), session)

    def _granted(self, held: _lockd.Held, session: _lockd.Session) -> Hold:
        hold = Hold(held, session, self._sessions)
        hold.request = self._identity
        hold.waits_for_release = self._options.get("wait_for_release", True)
        try:
            for renew in on_acquire:
                renew(hold)
        except BaseException:
            release_all([hold], waits=False)
            raise
        return hold

    def _request(self, session: _lockd.Session) -> _lockd.Operation[_lockd.Held]:
        begin, names, shared, is_any, _ = self._wanted
        release_kept_for_tests([*names, *shared])
        if not is_any and self._options.get("owner") is None:
            check_not_deferred(session, [*names, *shared])
            _forgotten.check(session, [*names, *shared])
        options = {name: it for name, it in self._options.items() if name != "wait_for_release"}
        return begin(session, names, shared).acquire(**options)

    def _bind(self, hold: Hold) -> Binding:
        binding = Binding(hold, hold.turn, is_lent=self._wanted.lends)
        hold.keep_until_release()
        return binding

    def _keep(self, hold: Hold) -> Lock:
        actor = current_actor()
        for earlier in self._kept.copy():
            if earlier.is_released:
                self._kept.pop(earlier, None)
        hold.binding = self._bind(hold)
        lock = Lock(hold)
        self._kept[hold] = _Kept(lock, actor)
        self._actors.add(actor)
        if self._options.get("at_most") is None:
            _forgotten.watch(lock, hold)
        return lock

    async def _keep_async(self) -> Lock:
        return self._keep(await self._acquire_async())

    def _take_kept(self) -> Lock:
        """Choose the caller's own lock, so that a late holder cannot release its successor's."""
        actor = current_actor()
        kept = {hold: it for hold, it in self._kept.copy().items() if not hold.is_released}
        if actor in self._actors:
            holds = [hold for hold in reversed(kept) if kept[hold].actor is actor]
        else:
            # As with `threading.Lock`, one thread may release for another.
            holds = list(kept)
        if not holds:
            raise RuntimeError(f"lock {self._names} is not held: call `acquire()` first")
        self._kept.pop(holds[0], None)
        return kept[holds[0]].result

    @contextmanager
    def _entering(self) -> Iterator[None]:
        """Refuse other blocks, whose lock would take the place of this one's."""
        if not self._block.acquire(blocking=False):
            raise RuntimeError(
                f"this acquisition of lock {self._names} is in use by another `with` block: call "
                "`client.lock(..)` again for each block"
            )
        self._entered_by = current_actor()
        try:
            yield
        except BaseException:
            self._block.release()
            raise

    def _end_block(self, error: BaseException | None) -> Binding:
        hold, self._hold = self._hold, None
        if hold is None:
            raise RuntimeError(f"the block of lock {self._names} was not entered: use `with`")
        binding = self._binding
        del self._binding
        self._block.release()
        binding.finish(has_failed=error is not None)
        return binding
