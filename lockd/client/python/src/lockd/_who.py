"""The holders and waiters of a lock."""

from typing import Any, NamedTuple


class Holder(NamedTuple):
    """A holder of a lock."""

    token: int
    # The number of the semaphore permit that the holder has, counted from 0.
    slot: int
    metadata: bytes | None
    # The name in the client's certificate.
    identity: str
    # The client's `description` and `labels`.
    description: str
    labels: dict[str, str]
    owner: str | None
    # A lower bound on the seconds for which the client has held the lock, if the cell knows.
    age: float | None


class Waiter(NamedTuple):
    """A client in the queue of a lock. The fields are those of a `Holder`."""

    identity: str
    description: str
    labels: dict[str, str]
    owner: str | None
    age: float | None


class Who(NamedTuple):
    """The holders of a lock in the order of their tokens, and its queue."""

    holders: list[Holder]
    waiters: list[Waiter]


def who(found: tuple[list[Any], list[Any]] | None) -> Who | None:
    if found is None:
        return None
    holders, waiters = found
    return Who(
        [Holder(token, slot, metadata, *client) for token, slot, metadata, client in holders],
        [Waiter(*waiter) for waiter in waiters],
    )
