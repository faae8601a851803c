"""Remembers which locks `show` has presented on each connection."""

from __future__ import annotations

import contextlib
import inspect
import warnings
import weakref
from typing import TYPE_CHECKING

from lockd._errors import DefiniteError
from lockd._tickets import ticket_set
from lockd._waiting import current_actor

if TYPE_CHECKING:
    from lockd._hold import Hold


class Shown:
    """A lock on a connection. It does not keep the lock from being garbage collected."""

    def __init__(self, hold: Hold, loan: object) -> None:
        self._hold = weakref.ref(hold)
        self.actor = weakref.ref(current_actor())
        self.loan = loan

    def unreleased(self) -> Hold | None:
        hold = self._hold()
        return None if hold is None or hold.is_released else hold


_SHOWN: weakref.WeakKeyDictionary[object, list[Shown]] = weakref.WeakKeyDictionary()


def claim(connection: object, hold: Hold, loan: object = None) -> str:
    """Record `hold` on a connection, and return the tickets to present there.

    A new presentation replaces the connection's tickets, so the result also has those of the other
    locks that the caller has presented on it and still holds. Some pools clear the tickets when a
    connection is returned; `loan` then identifies the current checkout.
    """
    shown = _SHOWN.setdefault(connection, [])
    own = Shown(hold, loan)
    # Append this call's entry before reading the list, so that the later of two concurrent calls
    # sees the earlier one.
    shown.append(own)
    others: dict[tuple[str, int], Hold] = {}
    try:
        for entry in list(shown):
            if entry is own:
                break
            other = entry.unreleased()
            if other is None or other is hold or entry.loan is not loan:
                with contextlib.suppress(ValueError):
                    shown.remove(entry)
            elif other.tokens != hold.tokens:
                _check_addition(hold, other, entry)
                others[other.name, other.tokens[other.name]] = other
    except DefiniteError:
        shown.remove(own)
        raise
    return ticket_set([*others.values(), hold])


def _check_addition(hold: Hold, other: Hold, entry: Shown) -> None:
    if entry.actor() is not current_actor():
        problem = "which another thread or task has not released"
    elif other.lost.is_set() or other.tokens.keys() & hold.tokens.keys():
        problem = "which was lost and not released"
    else:
        return
    raise DefiniteError(
        f"cannot show lock {hold.name}: this connection carries the ticket of lock {other.name}, "
        f"{problem}. That holder's late writes would pass under the new ticket. Use "
        "`lock.fenced(..)` with a pool, which gives each holder its own connection"
    )


def forget(connection: object) -> bool:
    """Return whether a ticket was shown on the connection since the last call."""
    return _SHOWN.pop(connection, None) is not None


def warn_no_gateway(hold: Hold) -> None:
    warnings.warn(
        f"no gateway has confirmed the ticket of lock {hold.name}, so these writes may not be "
        "fenced: connect to the gateway instead of the database",
        RuntimeWarning,
        stacklevel=_first_frame_outside(),
    )


def _first_frame_outside() -> int:
    """Return the `stacklevel` at which the caller's warning points to the program."""
    frame, level = inspect.currentframe(), 0
    while frame is not None and frame.f_globals.get("__name__", "").startswith("lockd."):
        frame, level = frame.f_back, level + 1
    return level
