"""How locks are acquired: by `with` or `async with`, or by `acquire()` or `await`."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypedDict

from lockd._errors import Error
from lockd._lock import Lock
from lockd._waiting import wait, wait_async

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from lockd import _lockd
    from lockd._sessions import Sessions


class Options(TypedDict, total=False):
    """How to acquire. Times are in seconds."""

    # How long to wait for a lock that is taken: 0 does not wait; no limit unless set.
    wait: float | None
    # For others to read while the lock is held, at most 4 KiB.
    metadata: str | bytes
    # The actor within this client, such as a thread. A wait that would close a circle of owners
    # raises `Deadlock`.
    owner: str
    # How often the owner can hold the lock at the same time: once unless set.
    reentries: int
    # Takes a lock that is free although others wait for it.
    barging: bool
    # Keeps the lock closed for this long if its holder dies.
    delay_after_expiry: float


class Acquisition:
    """Locks that are not held yet. Make one for each `with` block."""

    def __init__(
        self,
        sessions: Sessions,
        begin: Callable[[_lockd.Session], _lockd.Acquisition],
        options: Options,
    ) -> None:
        self._sessions = sessions
        self._begin = begin
        self._options = options
        self._lock: Lock | None = None
        # Held from before the lock is waited for until the end of the block.
        self._block = threading.Lock()

    def acquire(self) -> Lock:
        """Acquire until `release()`, or until the lock is not referred to any more."""
        begun = self._begin(self._sessions.get())
        return Lock(wait(begun.acquire(**self._options)), self._sessions)

    def __await__(self) -> Generator[object, None, Lock]:
        return self._acquire_async().__await__()

    async def _acquire_async(self) -> Lock:
        begun = self._begin(await self._sessions.get_async())
        return Lock(await wait_async(begun.acquire(**self._options)), self._sessions)

    def __enter__(self) -> Lock:
        with self._entering():
            self._lock = self.acquire()
        return self._lock

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            self._take().release()
        except Error:
            # What the block raised says more.
            if kind is None:
                raise

    async def __aenter__(self) -> Lock:
        with self._entering():
            self._lock = await self
        return self._lock

    async def __aexit__(self, kind: object, *_: object) -> None:
        try:
            await self._take().arelease()
        except Error:
            if kind is None:
                raise

    @contextmanager
    def _entering(self) -> Iterator[None]:
        """Refuse other blocks, whose lock would take the place of this one's."""
        if not self._block.acquire(blocking=False):
            raise RuntimeError("it is in use: call `client.lock(..)` again for each `with` block")
        try:
            yield
        except BaseException:
            self._block.release()
            raise

    def _take(self) -> Lock:
        lock, self._lock = self._lock, None
        if lock is None:
            raise RuntimeError("it was not entered")
        self._block.release()
        return lock
