"""Presents a wrapped connection's tickets to MariaDB and MySQL.

These servers can end a transaction without a sign. So the tickets are presented again after each
error and each unusual statement, and in autocommit mode before every statement.
"""

import re
from contextlib import suppress

from lockd._errors import Outcome
from lockd._refusals import is_interruption, is_stale, no_gateway
from lockd._tickets import Secret, presentable
from lockd._wrapper.fence import Fence, cannot_fence
from lockd._wrapper.statements import MYSQL, Kind, combined
from lockd._wrapper.wire import Status
lazy from lockd._wrapper.call import Call

_MAY_COMMIT = (Kind.DDL, Kind.MAY_COMMIT, Kind.LOCK_TABLES, Kind.MODE)
_PROBE = "SELECT 'lockd'"
_PROBE_ANSWERS = ("lockd", b"lockd")

# Spares most statements without a lock the full analysis.
_ORDINARY = re.compile(r"\s*(?:select|insert|update|delete)", re.IGNORECASE)


class MysqlFence(Fence):
    # Whether the program has sent BEGIN. Not all drivers report an open transaction.
    _has_begun = False
    # Whether tickets may have outlasted DDL. They are withdrawn only before the next call, because
    # the program may not have read the DDL's result yet.
    _has_leftover = False

    def is_needed(self) -> bool:
        return self._has_leftover or super().is_needed()

    def is_open(self) -> bool:
        is_alive = self.wire.status() is not Status.CLOSED
        return is_alive and (self._has_begun or not self.wire.is_autocommit())

    def observe(self, statement: object) -> None:
        if isinstance(statement, Kind) or not _ORDINARY.match(self.wire.text(statement) or ""):
            kind = self.kind_of(statement)
            if kind in (Kind.COMMIT_AND_BEGIN, Kind.COMMIT, Kind.ROLLBACK, Kind.DDL):
                self._has_begun = kind is Kind.COMMIT_AND_BEGIN

    async def before(self, call: Call) -> None:
        has_leftover, self._has_leftover = self._has_leftover, False
        if has_leftover and call.kind not in (Kind.COMMIT, Kind.ROLLBACK):
            await self._restore("")
        await super().before(call)

    async def after(self, call: Call, error: BaseException | None) -> None:
        carried = self.carried
        is_unusual = call.kind in _MAY_COMMIT
        if is_unusual or (error is not None and self._has_begun):
            carried.record(Outcome.UNKNOWN)
        if call.kind is Kind.DDL and error is None and not call.is_short:
            self._has_leftover = bool(presentable(carried.holds))
            await self._finish(Outcome.COMMITTED)
            return
        carried.is_in_doubt |= is_unusual or error is not None or self._has_begun
        has_failed = error is not None and not is_interruption(error)
        is_pending = has_failed and not (call.is_short or self.is_open())
        if is_pending and presentable(carried.holds):
            # A call that has failed in the driver has not used up its tickets.
            await self._restore("")
        await super().after(call, error)

    async def recover(self, call: Call, error: BaseException | None) -> None:
        """Take back unused tickets, and close a connection on which an answer is unread.

        PyMySQL would take that answer for the one to the next statement.
        """
        carried, is_in_step = self.carried, False
        if call.kind in _MAY_COMMIT:
            carried.record(Outcome.UNKNOWN)
        # After a cancellation, the probe would wait for the end of the running statement.
        is_cancelled = self.wire.is_async and not isinstance(error, Exception)
        try:
            with suppress(Exception):
                if not is_cancelled:
                    is_open = carried.is_short or self.is_open()
                    await self._restore(presentable(carried.holds) if is_open else "")
                    is_in_step = await self.wire.execute(_PROBE) in _PROBE_ANSWERS
        finally:
            if not is_in_step:
                self.close()
        await super().recover(call, error)

    def _accepts_work(self) -> bool:
        return not self._has_begun and self.is_open()

    def _kind_of_text(self, text: str) -> Kind:
        kinds = MYSQL.kinds(text)
        kind = combined(kinds)
        return Kind.SCRIPT if len(kinds) > 1 and kind is Kind.WRITE and not self.is_open() else kind

    def _has_ended(self, call: Call, error: BaseException | None) -> bool:
        return error is None or isinstance(call.statement, Kind) or not self.is_open()

    def _has_taken_effect(self, error: BaseException) -> bool:
        return isinstance(error, Exception) and self.wire.status() is not Status.CLOSED

    async def _prepare(self, call: Call) -> bool:
        if call.is_batch and call.kind in (Kind.DDL, Kind.MAY_COMMIT):
            # The rows after a commit would have no ticket.
            raise cannot_fence("`executemany` of a statement that may commit (execute each row)")
        if call.is_batch and not self.is_open():
            await self._begin_short(call)
        return call.kind is not Kind.SAVEPOINT or self.is_open()

    async def _present(self, call: Call, tickets: str, *, is_new: bool) -> None:  # noqa: ARG002
        if not tickets:
            return
        try:
            _require_gateway(await self.wire.execute(_presentation(tickets)))
            await self._verify("SELECT @fence_scope")
        except Exception as error:
            if is_stale(error):
                # The gateway closes the connection, so a rollback would fail, and hide this error.
                self.close()
            elif not is_interruption(error):
                # After a refusal, the gateway would refuse the connection's other work too.
                await self._restore(presentable(self.carried.holds))
            raise

    async def _restore(self, tickets: str) -> None:
        try:
            await self.wire.execute(_presentation(tickets))
        except Exception as error:
            if is_interruption(error):
                raise


def _presentation(tickets: str) -> str:
    return Secret(f"SET @fence_transaction_ticket = '{tickets}'")


def _require_gateway(rowcount: int) -> None:
    """Judge the result of the `SET`. A gateway reports the number of locks as affected rows."""
    if rowcount <= 0:
        raise no_gateway()
