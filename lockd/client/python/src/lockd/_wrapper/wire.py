"""The operations that a `Fence` needs from a driver's own connection, beyond those of `Link`."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from functools import cached_property
from typing import Any

from lockd._drivers.link import Link, Status


class Wire(Link):
    # Whether a COMMIT without an error has committed, unless the status was `FAILED`.
    reports_failure = False

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.thread_turn = threading.RLock()

    def is_autocommit(self) -> bool:
        # The MySQL drivers have methods where the others have an attribute.
        inner = self.driver_connection()
        is_mysql = hasattr(inner, "get_autocommit")
        return bool(inner.get_autocommit() if is_mysql else self.connection.autocommit)

    def is_pipelining(self) -> bool:
        return False

    def is_busy(self) -> bool:
        """Return whether an interruption has left a statement's answer unread."""
        return False

    def skip_answer(self) -> None:
        """Briefly wait for an unread answer and discard it, so that the connection stays usable."""

    def text(self, statement: Any) -> str | None:
        """Return the text of a statement in any of the drivers' forms."""
        if hasattr(statement, "as_string"):
            # The driver reports an invalid composed statement itself.
            with suppress(Exception):
                statement = statement.as_string(self.driver_connection())
        elif hasattr(statement, "interpolations"):
            statement = " ".join(statement.strings)
        if isinstance(statement, (bytes, bytearray)):
            return statement.decode("latin-1")
        return statement if isinstance(statement, str) else None

    async def take_turn(self) -> None:
        """Keep tasks that share the connection out of each other's short transactions."""
        await self._task_turn.acquire()

    def end_turn(self) -> None:
        self._task_turn.release()

    @cached_property
    def _task_turn(self) -> asyncio.Lock:
        return asyncio.Lock()


class SqliteWire(Wire):
    reports_failure = True

    def status(self) -> Status:
        try:
            return Status.OPEN if self.connection.in_transaction else Status.IDLE
        except self.connection.Error:
            return Status.CLOSED

    def notes(self) -> dict[Any, Any]:
        return {}
