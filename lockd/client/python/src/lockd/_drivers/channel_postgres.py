"""Presents tickets to PostgreSQL, and detects a transaction that has failed or ended."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from lockd._drivers import sql
from lockd._drivers.channel import Channel
from lockd._drivers.link import Status
from lockd._errors import Outcome
from lockd._refusals import sqlstate_of
from lockd._tickets import Secret

if TYPE_CHECKING:
    from lockd._block import Block, Transaction
    from lockd._drivers.link import Link

_IN_FAILED_TRANSACTION = "25P02"
# Unlike a SELECT, a SHOW does not take the transaction's snapshot.
_SHOW_LEVEL = "SHOW transaction_isolation"
_SHOW_PASSES = "SHOW fence.ticket"
_BEFORE_TICKETS = "SAVEPOINT lockd_tickets"
# A setting of the session, which keeps its new value only if the transaction commits.
_RECEIPT = "lockd.receipt"


class PostgresChannel(Channel):
    def __init__(self, link: Link, transaction: Transaction) -> None:
        super().__init__(link, transaction)
        self._keeps_snapshot = False
        self._has_begun = False
        # The values that `fence.ticket` has had in the current transaction. A rollback to a
        # savepoint restores an earlier one.
        self._passes: list[str] = []
        # The value of `_RECEIPT` in the current transaction, if the link does not see commits.
        self._receipt: str | None = None
        # Whether the block may have committed, although the server has not confirmed an end.
        self._is_in_doubt = False

    def observe(self, statement: Any) -> None:
        """Note a COMMIT in the program's statement. A broken connection could not confirm it."""
        if hasattr(statement, "as_string"):
            # The driver reports an invalid composed statement itself.
            with suppress(Exception):
                statement = statement.as_string(self.link.driver_connection())
        if isinstance(statement, bytes):
            statement = statement.decode("latin-1")
        if isinstance(statement, str) and sql.may_commit_in_postgres(statement):
            for block in self.transaction.blocks:
                block.record(Outcome.UNKNOWN)

    async def add(self) -> None:
        await self.link.execute(_BEFORE_TICKETS)
        try:
            await self.present()
        except Exception:
            with suppress(Exception):
                await self.link.execute(f"ROLLBACK TO {_BEFORE_TICKETS}")
            raise

    async def notice_end(self) -> None:
        await self._ask_link()
        await self.link.synchronize()
        status = self.link.status()
        if not self._has_begun or status in (Status.FAILED, Status.CLOSED):
            return
        if status is not Status.IDLE and (self.link.sees_commits or await self._is_same()):
            return
        outcome = Outcome.UNKNOWN
        try:
            if await self._has_receipt():
                outcome = Outcome.COMMITTED
        finally:
            await self.finish(outcome)

    async def check_not_failed(self) -> None:
        await self.link.synchronize()
        await super().check_not_failed()
        status = self.link.status()
        if status is Status.FAILED or (status is Status.UNREPORTED and await self._has_failed()):
            raise sql.aborted(self.transaction)

    async def withdraw(self, block: Block) -> None:
        is_replaceable = self.is_fenced and not self._keeps_snapshot
        if is_replaceable and await self.link.execute("SELECT txid_current_if_assigned()") is None:
            block.withdraw()
            await self.present()
        else:
            await super().withdraw(block)

    async def finish(self, outcome: Outcome) -> None:
        try:
            if self._is_in_doubt and outcome is Outcome.ROLLED_BACK:
                outcome = Outcome.UNKNOWN
                if await self._finds_receipt_after_rollback():
                    outcome = Outcome.COMMITTED
        finally:
            self._has_begun, self._passes, self._receipt = False, [], None
            self._is_in_doubt = False
            await super().finish(outcome)

    async def _has_receipt(self) -> bool:
        """Ask whether the fenced transaction has committed. Only a yes is conclusive."""
        # A pooler may send this query to another session.
        return bool(self._receipt) and self._receipt == await self._setting(_RECEIPT)

    async def _finds_receipt_after_rollback(self) -> bool:
        is_found = False
        if self._receipt and self.link.status() is Status.IDLE:
            with suppress(Exception):
                try:
                    is_found = await self._has_receipt()
                finally:
                    # psycopg2 begins a transaction for the query.
                    if self.link.status() is not Status.IDLE:
                        await self.link.rollback()
        return is_found

    async def _present(self, tickets: str) -> None:
        link = self.link
        await link.begin()
        if not tickets:
            # Any statement makes the driver begin the transaction.
            await link.execute(_SHOW_LEVEL)
            self._note_begin()
            return
        self._keeps_snapshot = await self._find_keeps_snapshot()
        if self._keeps_snapshot:
            # `set_config` would take the snapshot, after which no second lock could join. It is
            # better elsewhere, because its parameter keeps the tickets out of the statement's text.
            await link.execute(f"SET LOCAL fence.ticket = '{tickets}'")
            query = [_SHOW_PASSES]
        else:
            query = [sql.postgres_for_transaction(link.placeholder(1)), tickets]
            if not link.sees_commits:
                self._receipt = self._receipt or os.urandom(8).hex()
                query[0] += f", set_config('{_RECEIPT}', {link.placeholder(2)}, false)"
                query.append(self._receipt)
        passes = Secret(await link.execute(*query))
        sql.require(sql.postgres_accepted(passes))
        self._passes.append(passes)
        self.carried.passes = passes
        self._note_begin()

    def _note_begin(self) -> None:
        if not self._has_begun:
            self.link.watch()
        self._has_begun = True

    async def _ask_link(self) -> None:
        """Use the driver's knowledge, because a failed or closed connection answers no query."""
        self._is_in_doubt |= self._has_begun and await self.link.may_have_committed()

    async def _notice_commit(self) -> None:
        await self.notice_end()
        # An adapter that intercepts the library's calls may still miss a COMMIT statement.
        is_usable = self.link.status() in (Status.OPEN, Status.UNREPORTED)
        if self._has_begun and self.link.sees_commits and is_usable:
            self._is_in_doubt |= not await self._is_same()

    async def _find_keeps_snapshot(self) -> bool:
        """Ask the server once for each connection. A wrong answer can only cause a refusal."""
        if (known := self.link.keeps_snapshot()) is not None:
            return known
        notes, key = self.link.notes(), (_SHOW_LEVEL, self.link.isolation())
        if key not in notes:
            notes[key] = await self.link.execute(_SHOW_LEVEL)
        return notes[key] in ("repeatable read", "serializable")

    async def _is_same(self) -> bool:
        """Return whether the open transaction is the one in which the tickets were presented."""
        if not self._passes:
            return True
        try:
            if self._keeps_snapshot:
                return await self.link.execute(_SHOW_PASSES) in self._passes
            return await self._setting("fence.ticket") in self._passes
        except Exception as error:
            if _is_in_failed_transaction(error):
                return True
            raise

    async def _has_failed(self) -> bool:
        try:
            await self.link.execute(_SHOW_LEVEL)
        except Exception as error:
            if _is_in_failed_transaction(error):
                return True
            raise
        return False

    async def _setting(self, name: str) -> object:
        return await self.link.execute(f"SELECT current_setting('{name}', true)")

    async def _verify(self) -> None:
        # An earlier end of the transaction matters only if this commit fails.
        await self._ask_link()
        await self.check_not_failed()


def _is_in_failed_transaction(error: Exception) -> bool:
    return sqlstate_of(getattr(error, "orig", error)) == _IN_FAILED_TRANSACTION
