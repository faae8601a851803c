"""Reports the loss of a lock."""

import inspect
import threading
import weakref
from collections.abc import Callable, Container, Generator
from datetime import timedelta

from lockd._lockd import Held
from lockd._options import seconds
from lockd._threads import ending, start_thread
from lockd._waiting import wait, wait_async

_ENDING = "the program is ending"


class Lost:
    """Set when the lock is lost before it is released. `await` waits for either."""

    def __init__(self, held: Held) -> None:
        self._held = held
        self._thread = threading.current_thread()
        self._callbacks: list[threading.Thread] = []
        _ALL[id(self)] = weakref.ref(self)

    @property
    def reason(self) -> str | None:
        return self._held.loss()

    def is_set(self) -> bool:
        return self.reason is not None

    def wait(self, timeout: float | timedelta | None = None) -> bool:
        """Return whether the lock was lost within so many seconds."""
        if self.is_set():
            return True
        try:
            return wait(self._held.lost(), seconds("timeout", timeout)) is not None
        except TimeoutError:
            return False

    def __await__(self) -> Generator[object, None, str | None]:
        return wait_async(self._held.lost()).__await__()

    def add_callback(self, call: Callable[[str], object]) -> None:
        """Have `call(reason)` run on a thread of its own if the lock is lost."""
        if not callable(call) or inspect.iscoroutinefunction(call):
            raise TypeError("a callback must be a plain function: in a task, use `await lock.lost`")
        lost = self._held.lost()

        def watch() -> None:
            reason = wait(lost)
            # At the end of the program, the close of the session is not a loss.
            if reason == _ENDING or (reason is not None and not ending.is_set()):
                call(reason)

        self._callbacks.append(start_thread("lockd-lost", watch))

    def _is_held(self) -> bool:
        return not self._held.is_released and self.reason in (None, _ENDING)

    def __del__(self) -> None:
        _ALL.pop(id(self), None)


# Unlike a `WeakSet`, a dictionary can be copied while other threads add to it.
_ALL: dict[int, weakref.ref[Lost]] = {}


def _held() -> list[Lost]:
    found = (reference() for reference in _ALL.copy().values())
    return [lost for lost in found if lost is not None and lost._is_held()]


def is_any_held() -> bool:
    return bool(_held())


def holding(name: str) -> dict[int, Lost]:
    """Return the holds of a lock in this process, by token."""
    tokens = ((dict(lost._held.tokens).get(name), lost) for lost in _held())
    return {token: lost for token, lost in tokens if token is not None}


def abandon_at_exit(threads: Container[threading.Thread]) -> list[threading.Thread]:
    """Report the locks that these threads acquired as lost. Return the callbacks' threads."""
    callbacks = []
    for lost in _held():
        if lost._thread in threads:
            lost._held.abandon(_ENDING)
            callbacks += lost._callbacks
    return callbacks
