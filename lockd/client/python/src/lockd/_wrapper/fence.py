"""Decides what precedes and follows each call on a wrapped connection.

The steps are coroutines for the reason that `_coroutines` gives. The driver's errors pass
unchanged, because pools and ORMs recognize a broken connection by them.
"""

import os
import re
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress

from lockd._carried import Carried, refusal
from lockd._context import bound, runs_unfenced
from lockd._errors import InvalidArgument, LockLost, NoGateway, Outcome
from lockd._hold import Hold, due_releases
from lockd._refusals import (
    hiding_tickets,
    is_interruption,
    is_misplaced,
    is_stale,
    no_gateway,
    outcome_of_failed_commit,
)
from lockd._tickets import presentable
from lockd._wrapper.call import Call
from lockd._wrapper.statements import COMMITS, HARMLESS, POSTGRES, Kind, combined, is_postgres_write
from lockd._wrapper.wire import Status, Wire

_VERIFIED = "lockd_fences_transactions"
_HEALTH_CHECK = re.compile(r"\s*select\s+1\s*(?:;\s*)?", re.IGNORECASE)


class Fence:
    """One connection. This base class serves SQLite, for the locks of a test cell."""

    def __init__(self, wire: Wire, carried: Carried | None = None) -> None:
        self.wire = wire
        self.carried = carried or Carried()
        if carried is None:
            weakref.finalize(self, self.carried.abandon).atexit = False
        # Whether the statements are the pool's own checks.
        self.is_paused = False
        # Receives the locks that join a test's transaction, which has many jobs and never commits.
        self.join_test: Callable[[list[Hold]], None] | None = None
        # Whether the connection was closed without its pool's knowledge.
        self.is_broken = False
        # A call whose cleanup was interrupted too, so that the cleanup is still due.
        self.unsettled: Call | None = None

    def call(self, statement: object, *, is_batch: bool = False, is_stream: bool = False) -> Call:
        """Prepare a driver's call that sends a statement, or one of a `Kind`."""
        return Call(self, statement, is_batch=is_batch, is_stream=is_stream)

    def is_needed(self) -> bool:
        carried = self.carried
        if carried.presented or (carried.guests and any(it.holds for it in carried.guests)):
            return True
        return not (self.is_paused or runs_unfenced(strict=carried.is_strict))

    def must_be_discarded(self) -> bool:
        """Return whether the pool must not use the connection again once it has it back."""
        # An SQLite connection may hold the only copy of its database.
        return self.is_broken or (self.carried.has_met_loss and type(self) is not Fence)

    def bypass(self, what: str) -> None:
        """Refuse a call that cannot be fenced, unless its caller may work without a lock."""
        if not self.is_paused:
            if bound():
                raise cannot_fence(what)
            self.carried.check_context(has_locks=bool(self.carried.holds))
        if self.carried.presented:
            # The call may end the transaction that a lock has joined.
            self.carried.is_in_doubt = True
            self.carried.record(Outcome.UNKNOWN)

    def kind_of(self, statement: object) -> Kind:
        if isinstance(statement, Kind):
            return statement
        text = self.wire.text(statement)
        return Kind.WRITE if text is None else self._kind_of_text(text)

    def is_open(self) -> bool:
        """Return whether a transaction is open."""
        return self.wire.status() not in (Status.IDLE, Status.CLOSED)

    def observe(self, statement: object) -> None:
        """Note a successful call, with or without a lock."""

    def try_continue(self, kind: Kind) -> bool:
        """Record a plain statement in a transaction that already has all of its caller's locks.

        Such a statement needs no `before`, and no `after` if it succeeds and leaves the transaction
        open. Returns false for every other call, including each one that must be refused.
        """
        carried = self.carried
        is_write = kind is Kind.WRITE
        if not (is_write or kind is Kind.QUERY) or self.is_paused or self.join_test:
            return False
        if not (carried.has_callers_locks() and self._accepts_work()):
            return False
        carried.note_actor()
        carried.has_writes |= is_write
        carried.is_committing = False
        return True

    async def before(self, call: Call) -> None:
        if self.carried.presented and not self.is_open():
            await self._finish(Outcome.UNKNOWN)
        if call.kind in COMMITS:
            await self._before_commit()
        elif self._needs_context(call) and (holds := self._reserve(call)):
            if call.kind is Kind.SCRIPT:
                raise cannot_fence("a string whose statements are not all in one transaction")
            if await self._prepare(call):
                await self._join(call, holds)
        await self.wire.release(call.reserved.leave())

    async def after(self, call: Call, error: BaseException | None) -> None:
        """Follow a call that has reached the driver."""
        carried, kind = self.carried, call.kind
        carried.has_failed |= error is not None
        carried.is_in_doubt |= kind is Kind.MAY_DROP_TICKETS
        if call.is_short:
            await self._end_short(error)
        elif kind in COMMITS or kind is Kind.ROLLBACK:
            if self._has_ended(call, error):
                await self._finish(self._outcome(error))
            carried.is_committing = False
        elif not self.is_open():
            await self._finish(self._outcome(error))
        elif self.join_test:
            carried.record(Outcome.COMMITTED)
            carried.holds.clear()
        else:
            carried.is_committing = False

    async def recover(self, call: Call, error: BaseException | None) -> None:  # noqa: ARG002
        """Mark the recorded state as doubtful, because an interruption has cut a step short."""
        self.wire.skip_answer()
        carried = self.carried
        carried.is_in_doubt = True
        if carried.is_committing:
            carried.record(Outcome.UNKNOWN)
            carried.is_committing = False
        if not (carried.is_short or self.is_open()):
            await self._finish(Outcome.ROLLED_BACK)

    async def clean_up(self, call: Call) -> None:
        """End a failed call's short transaction, and release the locks that only it has kept."""
        try:
            if call.is_short and self.carried.is_short:
                await self.roll_back(is_short=True)
        finally:
            await self.wire.release(list({*call.reserved.leave(), *due_releases()}))

    def close(self) -> None:
        self.is_broken = True
        with suppress(Exception):
            self.wire.close()

    def closing_again(self) -> AbstractContextManager[None]:
        """Ignore the error with which MySQL's drivers refuse to close a connection twice."""
        return suppress(Exception) if self.is_broken else nullcontext()

    async def roll_back(self, *, is_short: bool) -> None:
        """End the transaction without replacing the error that has caused this."""
        self.is_broken = True
        try:
            with suppress(Exception):
                if not is_short:
                    await self.wire.rollback()
                if is_short or self.is_open():
                    await self.wire.execute("ROLLBACK")
                self.observe(Kind.ROLLBACK)
                self.is_broken = False
        finally:
            if self.is_broken:
                self.close()
            await self._finish(Outcome.ROLLED_BACK)

    def _accepts_work(self) -> bool:
        """Return whether a transaction is open, and is not known to have failed."""
        return self.wire.status() in (Status.OPEN, Status.UNREPORTED)

    def _needs_context(self, call: Call) -> bool:
        if call.kind in HARMLESS or self.is_paused:
            return False
        has_locks = self.carried.holds or bound()
        return bool(has_locks or not _HEALTH_CHECK.fullmatch(self.wire.text(call.statement) or ""))

    def _reserve(self, call: Call) -> list[Hold]:
        """Return the locks for a statement, and defer their release until it has run."""
        holds = self.carried.wanted()
        if holds == self.carried.holds:
            return holds
        call.reserved.join(holds)
        # Another thread may have released a lock in between.
        return self.carried.wanted()

    async def _begin_short(self, call: Call) -> None:
        call.is_short = self.carried.is_short = True
        await self.wire.execute("BEGIN")

    async def _join(self, call: Call, holds: list[Hold]) -> None:
        carried = self.carried
        is_new = not set(holds) <= set(carried.presented)
        if is_new or carried.is_in_doubt or not self._is_verified(holds):
            try:
                with hiding_tickets():
                    await self._present(call, presentable(holds), is_new=is_new)
            except Exception as error:
                carried.is_in_doubt = True
                if is_stale(error):
                    carried.has_met_loss = True
                    raise refusal(holds, "the fence has refused a stale ticket") from error
                if is_misplaced(error):
                    # The further lines are hints for programs that present tickets themselves.
                    reason = str(error).partition("\n")[0]
                    if "snapshot" in reason:
                        reason = (
                            "take the lock before the transaction's first read, or use READ "
                            f"COMMITTED. A pool's listener that reads must commit ({reason})"
                        )
                    raise InvalidArgument(
                        f"lock {holds[-1].name} cannot join this transaction: {reason}"
                    ) from error
                raise
            carried.note_presented(holds)
        carried.join(holds, pins=not self.join_test)
        if self.join_test:
            self.join_test(holds)
        carried.has_writes |= call.kind not in (Kind.QUERY, Kind.SAVEPOINT, Kind.LOCK)
        carried.is_committing = not (call.is_short or self.is_open())

    async def _before_commit(self) -> None:
        try:
            self.carried.check_commit()
        except LockLost:
            await self.roll_back(is_short=False)
            raise
        self.carried.is_committing = self.wire.status() not in (Status.FAILED, Status.CLOSED)

    async def _end_short(self, error: BaseException | None) -> None:
        """End the transaction that an autocommit statement was given."""
        if error is not None and is_interruption(error):
            self.wire.skip_answer()
        if error is not None and not self._has_taken_effect(error):
            await self.roll_back(is_short=True)
            return
        if self.wire.status() is Status.FAILED:
            # COMMIT would silently roll back the call's other statements.
            await self.roll_back(is_short=True)
            raise cannot_fence("an autocommit call that hides a statement's error (it was undone)")
        await self._before_commit()
        try:
            await self.wire.execute("COMMIT")
        except BaseException as failure:
            self.carried.record(outcome_of_failed_commit(failure))
            self.carried.is_committing = False
            if not (self.is_open() or is_interruption(failure)):
                await self._finish(Outcome.ROLLED_BACK)
            raise
        await self._finish(Outcome.COMMITTED)

    def _outcome(self, error: BaseException | None) -> Outcome:
        if not self.carried.is_committing:
            return Outcome.ROLLED_BACK
        if error is not None:
            return outcome_of_failed_commit(error)
        is_unsure = self.carried.has_failed and not self.wire.reports_failure
        return Outcome.UNKNOWN if is_unsure else Outcome.COMMITTED

    async def _finish(self, outcome: Outcome) -> None:
        self.carried.record(outcome)
        await self.wire.release(self.carried.leave())

    def _is_verified(self, holds: list[Hold]) -> bool:
        return all(hold.is_test for hold in holds) or _VERIFIED in self.wire.notes()

    async def _verify(self, query: str) -> None:
        """Ask once whether the gateway fences whole transactions."""
        if _VERIFIED in self.wire.notes():
            return
        if self.wire.text(await self.wire.execute(query)) != "transaction":
            raise NoGateway(
                "this gateway does not fence whole transactions, which a wrapped pool needs: "
                "upgrade the gateway, and run its `gateway install`"
            )
        self.wire.notes()[_VERIFIED] = True

    def _kind_of_text(self, text: str) -> Kind:
        return Kind.WRITE if is_postgres_write(text) else combined(POSTGRES.kinds(text))

    def _has_ended(self, call: Call, error: BaseException | None) -> bool:
        """Judge a commit or rollback, which a driver may refuse or ignore, and a server chain."""
        return not self.is_open() or (error is None and not isinstance(call.statement, Kind))

    def _has_taken_effect(self, error: BaseException) -> bool:
        """Return whether autocommit would have kept the work of a call that ended in this way."""
        is_intact = self.wire.status() is Status.OPEN and not self.wire.is_busy()
        return is_intact and isinstance(error, (Exception, GeneratorExit))

    async def _prepare(self, call: Call) -> bool:  # noqa: ARG002
        """Begin a short transaction if necessary. Return whether the locks join now."""
        return True

    async def _present(self, call: Call, tickets: str, *, is_new: bool) -> None:  # noqa: ARG002
        if tickets:
            raise no_gateway("SQLite")


def cannot_fence(what: str) -> InvalidArgument:
    return InvalidArgument(
        f"a wrapped pool cannot fence {what}: run it on a connection that logs in with "
        "`lock.login(url)`, or without the lock's protection in `with lockd.without_locks()`"
    )


def _before_fork() -> None:
    for binding in bound():
        binding.share_with_child()


os.register_at_fork(before=_before_fork)
