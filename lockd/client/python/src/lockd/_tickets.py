"""Builds the set of tickets that is presented to a gateway."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from lockd._hold import Hold

_PREFIX = "lk1."
# The position of the mode in a decoded ticket, and its value for a shared lock.
_MODE_AT = 37
_SHARED = 1


class Secret(str):
    """Text that stays out of logged parameters, and of the local variables in crash reports."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


def ticket_set(holds: Iterable[Hold]) -> Secret:
    """Join the tickets that permit writes, because a gateway refuses a set with a shared ticket.

    If all tickets are shared they stay in the set, so that the gateway's refusal names the cause.
    """
    tickets = [ticket for hold in holds for ticket in hold.held.ticket.split()]
    return Secret(" ".join([it for it in tickets if not _is_shared(it)] or tickets))


def _is_shared(ticket: str) -> bool:
    decoded = base64.urlsafe_b64decode(ticket.removeprefix(_PREFIX) + "==")
    return decoded[_MODE_AT] == _SHARED
