"""Reads the answer to asyncpg's COMMIT, which is `ROLLBACK` if the transaction has failed.

asyncpg discards that answer, and does not report a failed transaction. Asking the server before
each commit would cost a round trip.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator


class _Recorder:
    """Stands in for the connection of a transaction, and keeps the tags of its statements."""

    def __init__(self, connection: Any, tags: list[str]) -> None:
        vars(self).update(connection=connection, tags=tags)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.connection, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.connection, name, value)

    async def execute(self, statement: str) -> None:
        self.tags.append(await self.connection.execute(statement))


def can_record(connection: Any) -> bool:
    """Return whether this is an open connection of asyncpg inside its `transaction()`."""
    transaction = getattr(connection, "_top_xact", None)
    is_own = getattr(transaction, "_connection", False) is connection
    return is_own and not connection.is_closed()


@contextmanager
def recording(connection: Any) -> Iterator[list[str]]:
    """Yield a list that receives the command tag with which the transaction ends."""
    tags: list[str] = []
    transaction = connection._top_xact  # noqa: SLF001
    transaction._connection = _Recorder(connection, tags)  # noqa: SLF001
    try:
        yield tags
    finally:
        transaction._connection = connection  # noqa: SLF001
