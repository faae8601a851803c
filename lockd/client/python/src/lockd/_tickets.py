"""Builds the set of tickets that is presented to a gateway."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lockd._hold import is_shared

if TYPE_CHECKING:
    from collections.abc import Iterable

    from lockd._hold import Hold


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
    return Secret(" ".join([it for it in tickets if not is_shared(it)] or tickets))


def presentable(holds: Iterable[Hold]) -> Secret:
    """Return the tickets for a transaction. They are empty for the locks of a test cell."""
    # A reentrant lock has the same token in each of its holds.
    real = {(hold.name, hold.tokens[hold.name]): hold for hold in holds if not hold.is_test}
    return ticket_set(real.values())
