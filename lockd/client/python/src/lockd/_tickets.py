"""Builds the set of tickets that is presented to a gateway, and judges PostgreSQL's answer."""

from collections.abc import Iterable

from lockd._refusals import no_gateway
lazy from lockd._hold import Hold

# Presents tickets for one transaction of PostgreSQL, through the driver's placeholder.
SET_CONFIG = "SELECT set_config('fence.ticket', {}, true)"


class Secret(str):
    """Text that stays out of logged parameters, and of the local variables in crash reports."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"

    # Sentry records asyncpg's parameters as strings, unless their class has this hook.
    __sentry_repr__ = __repr__


def presentable(holds: Iterable[Hold]) -> Secret:
    """Join the tickets that permit writes, because a gateway refuses a set with a shared ticket.

    If all tickets are shared they stay in the set, so that the gateway's refusal names the cause.
    The locks of a test cell have no tickets to present.
    """
    # A reentrant lock has the same token in each of its holds.
    real = {(hold.name, hold.tokens[hold.name]): hold for hold in holds if not hold.is_test}
    tickets = [ticket for hold in real.values() for ticket in hold.writing_tickets]
    return Secret(" ".join(tickets or [hold.held.ticket for hold in real.values()]))


def accepted_passes(setting: str) -> Secret:
    """Return the value of `fence.ticket`, if a gateway has replaced the tickets by an array."""
    if not setting.startswith("{"):
        raise no_gateway()
    return Secret(setting)
