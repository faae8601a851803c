"""Detects a forgotten lock: the program has called `acquire()`, and can no longer release it."""

import logging
import weakref
from collections.abc import Iterable

from lockd._errors import Deadlock
from lockd._threads import ending
lazy from lockd._hold import Hold
lazy from lockd._lock import Lock
lazy from lockd._lockd import Session

_REMEDY = "Garbage collection releases no lock: call `release()`, or use a `with` block"

# The forgotten exclusive locks, by session and name. An object's `__del__` may still release such a
# lock, and the program may take it again. The stored `Hold.turn` tells those acquisitions apart.
_FORGOTTEN: dict[tuple[int, str], tuple[Hold, int]] = {}


def watch(result: Lock, hold: Hold) -> None:
    """Report the lock if it is still held when `result` is collected."""
    weakref.finalize(result, _report, weakref.ref(hold), hold.turn).atexit = False


def check(session: Session, names: Iterable[str]) -> None:
    """Refuse a request that would wait for a forgotten lock."""
    for name in names:
        forgotten = _FORGOTTEN.get((id(session), name))
        if forgotten is None:
            continue
        if _is_held(*forgotten):
            raise Deadlock(f"lock {name} is still held by an earlier `acquire()`. {_REMEDY}")
        _FORGOTTEN.pop((id(session), name), None)


def _is_held(hold: Hold, turn: int) -> bool:
    return hold.turn == turn and not (hold.is_released or hold.is_inherited or hold.lost.is_set())


def _report(reference: weakref.ref[Hold], turn: int) -> None:
    hold = reference()
    if hold is None or ending.is_set() or not _is_held(hold, turn):
        return
    if len(hold.writing_tickets) == len(hold.tokens):
        _FORGOTTEN.update({(id(hold.session), name): (hold, turn) for name in hold.tokens})
    logging.getLogger("lockd").warning(
        "lock %s stays held, although the program has dropped the result of `acquire()`. %s",
        hold.name,
        _REMEDY,
    )
