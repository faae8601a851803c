"""Presents tickets to MariaDB and MySQL, and detects a transaction that has ended.

These servers roll back on a deadlock and commit before DDL, and the next statement then begins a
new transaction without any sign. A savepoint ends with its transaction, so it serves as a marker.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from lockd._drivers import sql
from lockd._drivers.channel import Channel
from lockd._drivers.link import run
from lockd._errors import Outcome, UnknownError
from lockd._wrapper.statements import COMMITS, MYSQL, Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from lockd._block import Transaction
    from lockd._drivers.link import Link

_DEADLOCK = 1213

_TRANSACTION_MARKER = "SAVEPOINT lockd_transaction"
_STATEMENT_MARKER = "SAVEPOINT lockd_statement"

# How much of a statement is searched for its first keywords.
STATEMENT_HEAD_CHARACTERS_MAX = 4096

# The kinds of statements that may end a transaction. After such a statement, the transaction has
# ended if the marker savepoint is gone.
_ENDINGS: dict[Kind | None, str] = {
    **dict.fromkeys([*COMMITS, Kind.LOCK_TABLES, Kind.MODE], "control"),
    Kind.ROLLBACK: "rollback",
    Kind.DDL: "ddl",
    Kind.MAY_COMMIT: "program",
}


class MysqlChannel(Channel):
    """The adapter reports each of the program's statements to `before`, and errors to `failed`."""

    def __init__(self, link: Link, transaction: Transaction, *, is_enclosed: bool) -> None:
        """`is_enclosed` says that the caller's savepoints may enclose the first block."""
        super().__init__(link, transaction)
        # The release of an enclosing savepoint would remove the marker. In that case the block's
        # own savepoint does the marker's job.
        self._needs_marker = not is_enclosed
        self._has_marker = False
        self._accepted = ""
        # The program may have written before the block began.
        self.has_work = True
        self._has_failed = self._follows_error = False
        # The kind of the last statement, if that may have ended the transaction.
        self._ending: str | None = None
        self._is_busy = False

    async def before(self, statement: str | bytes) -> None:
        if self._is_busy:
            return
        await self.notice_end()
        # The gateway may take an error for the end of the transaction, and drop the tickets.
        if not self.is_fenced or self._follows_error:
            await self.present()
            self._follows_error = False
        ending = _ending(statement)
        if ending in ("control", "ddl"):
            self.transaction.check()
            if self._has_failed or self.is_doomed:
                await self._verify()
                await self._mark()
        if ending is None:
            self.has_work = True
        else:
            await self._execute(_STATEMENT_MARKER)
            self._ending = ending

    def failed(self, error: BaseException) -> None:
        if self._is_busy:
            return
        self._has_failed = self._follows_error = True
        if self._ending == "program":
            # The error may have caused a rollback, which `_verify` has to report.
            self._ending = None
        if sql.mysql_error_is(error, _DEADLOCK):
            # Fence the next transaction too, so that the program sees no misleading refusal before
            # it rolls back or ends.
            self.is_doomed, self.is_fenced = True, False

    def observing(self, call: Callable[..., Any], text: str = "") -> Callable[..., Any]:
        """Wrap a driver's method that sends `text`, or else its first argument."""

        def observed(*arguments: Any, **options: Any) -> Any:
            run(self.before(text or [*arguments, *options.values()][0]))
            try:
                return call(*arguments, **options)
            except Exception as error:
                self.failed(error)
                raise

        return observed

    async def notice_end(self) -> None:
        ending, self._ending = self._ending, None
        if ending is None:
            return
        outcome: Outcome | None = Outcome.UNKNOWN
        try:
            if await self._release(_STATEMENT_MARKER):
                outcome = None
                self.has_work |= ending in ("ddl", "program")
            elif ending == "rollback" or (ending == "control" and not self.has_work):
                outcome = Outcome.ROLLED_BACK
            elif ending != "program":
                outcome = Outcome.COMMITTED
        finally:
            if outcome is not None:
                await self.finish(outcome)

    async def finish(self, outcome: Outcome) -> None:
        self._has_marker = self._has_failed = self.has_work = False
        self._needs_marker = not self.transaction.is_joined
        await super().finish(outcome)

    async def _present(self, tickets: str) -> None:
        if tickets:
            try:
                rows = await self._execute(sql.mysql_for_transaction(tickets))
            except Exception:
                # The refusal of an inner lock must leave the outer blocks their tickets.
                if self.is_fenced:
                    with suppress(Exception):
                        await self._execute(sql.mysql_for_transaction(self._accepted))
                raise
            sql.require(sql.mysql_accepted(rows))
            self._accepted = tickets
        if not self.is_fenced:
            await self._mark()

    async def _verify(self) -> None:
        await super()._verify()
        if not self._has_marker or await self._release(_TRANSACTION_MARKER):
            return
        if self._has_failed:
            self.is_doomed = True
            raise sql.aborted(self.transaction)
        await self.finish(Outcome.UNKNOWN)
        raise UnknownError(
            f"lock {self.transaction.lock}: the fenced transaction ended before its block did, and "
            "`fenced` cannot tell whether it was committed: read the data before you repeat the "
            "work, and end transactions only with `commit()` or `rollback()`"
        )

    async def _mark(self) -> None:
        if self._needs_marker:
            await self._execute(_TRANSACTION_MARKER)
            self._has_marker = True

    async def _release(self, marker: str) -> bool:
        """Return whether the marker still existed."""
        try:
            await self._execute(f"RELEASE {marker}")
        except Exception as error:
            if sql.is_missing_savepoint(error):
                return False
            raise
        return True

    async def _execute(self, statement: str) -> Any:
        self._is_busy = True
        try:
            return await self.link.execute(statement)
        finally:
            self._is_busy = False


def _ending(statement: str | bytes) -> str | None:
    head = statement[:STATEMENT_HEAD_CHARACTERS_MAX]
    text = head if isinstance(head, str) else bytes(head).decode("latin-1")
    return _ENDINGS.get(MYSQL.first_kind(text))
