"""Detects the end of a PyMySQL transaction from the status flags in the server's answers.

This saves the two statements of a marker. An error has no flags, so a ping follows it. The hooks
are below the driver's public methods, where they also see raw cursors and streamed results.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from lockd import _drivers
from lockd._drivers import sql

STATUS_IN_TRANSACTION = 1

_MEMBERS = ("server_status", "_execute_command", "_read_packet")


class StatusWatch:
    """Follows a connection's current transaction until `close`."""

    def __init__(self, connection: Any) -> None:
        # Whether the last answer was an error, so that the flags are out of date.
        self.is_outdated = False
        self._connection = connection
        self._was_open = self._has_ended = False
        self._send = connection._execute_command  # noqa: SLF001
        self._read = connection._read_packet  # noqa: SLF001
        self._hooks = ExitStack()
        hooks = {"_execute_command": self._send_command, "_read_packet": self._read_packet}
        self._hooks.enter_context(sql.replacing(connection, **hooks))

    @staticmethod
    def supports(connection: object) -> bool:
        is_pymysql = _drivers.package_of(connection) == "pymysql"
        return is_pymysql and all(hasattr(connection, name) for name in _MEMBERS)

    def has_ended(self) -> bool:
        self._note_status()
        return self._has_ended

    def close(self) -> None:
        self._hooks.close()

    def _note_status(self) -> None:
        is_open = bool(self._connection.server_status & STATUS_IN_TRANSACTION)
        self._has_ended |= self._was_open and not is_open
        self._was_open |= is_open

    def _send_command(self, command: int, text: object) -> None:
        is_outdated, self.is_outdated = self.is_outdated, False
        if is_outdated and self._connection.open and text != "ROLLBACK":
            self._connection.ping(reconnect=False)
        self._note_status()
        self._send(command, text)

    def _read_packet(self, *arguments: object, **options: object) -> object:
        try:
            return self._read(*arguments, **options)
        except BaseException:
            self.is_outdated = True
            raise
