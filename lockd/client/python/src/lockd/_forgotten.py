"""Refuses a wait for a lock that the program has acquired, and has no object left to release."""

from collections.abc import Iterable
from weakref import WeakSet, WeakValueDictionary

from lockd._errors import Deadlock
lazy from lockd._hold import Hold
lazy from lockd._lockd import Session

# The last result of `acquire()` for each session and name, if it excludes all other holders.
_ACQUIRED: WeakValueDictionary[tuple[int, str], Hold] = WeakValueDictionary()


def watch(hold: Hold, releasers: Iterable[object]) -> None:
    """Note the only objects that can release a lock."""
    if len(hold.writing_tickets) == len(hold.tokens):
        hold.releasers = WeakSet(releasers)
        _ACQUIRED.update({(id(hold.session), name): hold for name in hold.tokens})


def check(session: Session, names: Iterable[str]) -> None:
    for name in names:
        hold = _ACQUIRED.get((id(session), name))
        if hold is None or hold.releasers is None or hold.releasers or hold.lost.is_set():
            continue
        raise Deadlock(
            f"lock {name} is still held by an earlier `acquire()`, whose result the program has "
            "dropped. Garbage collection releases no lock: call `release()`, or use `with`"
        )
