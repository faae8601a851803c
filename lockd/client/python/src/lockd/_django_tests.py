"""Lets a Django `TestCase` take the same lock several times through a PostgreSQL gateway.

A `TestCase` is one transaction, which the gateway would end when it admits the lock's next token.
So the grant stays until its ticket is rolled back, and an equal acquisition receives it again.
"""

from typing import Any

from lockd._hold import Hold, release_all


class KeptGrants:
    """The locks that one connection has presented in a test's transaction."""

    def __init__(self) -> None:
        # The savepoints that were open at each lock's first presentation.
        self._savepoints: dict[Hold, list[str]] = {}

    def keep(self, connection: Any, holds: list[Hold]) -> None:
        for hold in holds:
            if connection.vendor == "postgresql" and not (hold.is_test or hold.is_inherited):
                self._savepoints.setdefault(hold, list(connection.savepoint_ids))
                hold.test_cases.add(self)

    def roll_back(self, savepoint: str | None = None) -> None:
        """Stop keeping the locks that were presented after a savepoint, or by default all."""
        for hold, savepoints in self._savepoints.copy().items():
            if savepoint is None or savepoint in savepoints:
                del self._savepoints[hold]
                is_due = hold.is_kept_only_for_test
                hold.test_cases.discard(self)
                if is_due:
                    release_all([hold])
