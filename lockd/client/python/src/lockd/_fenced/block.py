"""Keeps the locks of a `fenced` block, and adds the block's outcome to its errors.

A lock stays held until its fenced work ends, also if the program releases it earlier. Otherwise the
next holder could read before the commit. Only a loss, as by `at_most`, ends the lock sooner.
"""

from typing import Any

from lockd._errors import InvalidArgument, Outcome, widen_outcome
from lockd._hold import Hold, release_all, release_all_async
from lockd._refusals import (
    hiding_tickets,
    is_interruption,
    is_stale,
    may_be_fence,
    stopped_by_fence,
    unknown_commit,
)
from lockd._scope import Scope, current_subjects


class Block:
    """One `with lock.fenced(..)` block. A subclass talks to the library."""

    is_async = True
    is_explicit = True
    # Whether a COMMIT was sent and the server has not answered it.
    is_committing = False

    def __init__(self, hold: Hold, target: Any) -> None:
        self.hold = hold
        # The argument of `fenced`.
        self.target = target
        # The block whose object is the target.
        self.outer: Block | None = None
        # The locks whose tickets the block presents, including its own.
        self.holds = [hold]
        self.outcome = Outcome.ROLLED_BACK

    async def open(self) -> Any:
        """Present the tickets, and return the object for the program."""
        self.hold.has_seen_work = True
        self.hold.check(Outcome.ROLLED_BACK)
        self._join()
        self._wrapped_commits = self.hold.wrapped_commits
        self.scope = Scope(self)
        for hold in self.holds:
            hold.pin(self)
        try:
            with hiding_tickets():
                return await self._begin()
        except BaseException as error:
            await self.close(error)
            raise

    async def close(self, error: BaseException | None) -> None:
        """End the block. If this returns, the program's `error` passes on."""
        try:
            await self._end(has_failed=error is not None)
        except Exception as failure:
            await self._explain(failure)
            raise
        else:
            if isinstance(error, Exception):
                await self._explain(error)
        finally:
            self.scope.close()
            due = [hold for it in self._finished() for hold in it.holds if hold.unpin(it)]
            if self.is_async:
                await release_all_async(due)
            else:
                release_all(due)

    def record(self, outcome: Outcome) -> None:
        self.outcome = self.hold.outcome = outcome

    def running_outcome(self) -> Outcome | None:
        return self.outcome if self.scope.is_current() else None

    def is_callers(self) -> bool:
        return self.scope.is_current() or (self.outer is not None and self.outer.is_callers())

    def _join(self) -> None:
        """Set `outer` and `holds` for an inner block, or refuse the target."""
        raise NotImplementedError

    async def _begin(self) -> Any:
        raise NotImplementedError

    async def _end(self, *, has_failed: bool) -> None:
        """Complete or undo the work, and remove the tickets. Also follows a failed `_begin`."""
        raise NotImplementedError

    def _finished(self) -> list[Block]:
        """Return the blocks that stop keeping their locks at the end of this one."""
        return [self]

    def _refuse_same_pool(self) -> None:
        """Refuse an inner block that would silently lack the outer block's lock and transaction."""
        for other in current_subjects():
            if isinstance(other, Block) and other.target is self.target:
                raise InvalidArgument(
                    f"lock {self.hold.name}: this code is inside the `fenced` block of lock "
                    f"{other.hold.name} on the same pool: pass the object that the outer block "
                    "has yielded"
                )

    def _check_not_lost(self) -> None:
        for hold in self.holds:
            hold.check_not_lost(self.outcome)

    async def _explain(self, error: Exception) -> None:
        """Add the outcome to an error, or raise `LockLost` if the fence has caused the error."""
        if is_stale(error) or (may_be_fence(error) and await self._is_taken_away()):
            lost = stopped_by_fence(self.holds, error, self.outcome)
            await self._explain(lost)
            raise lost from error
        if self.is_committing and not is_interruption(error):
            raise unknown_commit(self.holds, error) from error
        widen_outcome(error, self.outcome)
        if self.hold.wrapped_commits != self._wrapped_commits:
            widen_outcome(error, self.hold.outcome)
        if self.outcome is not Outcome.ROLLED_BACK and not is_interruption(error):
            vars(error).setdefault("outcome", self.outcome)

    async def _is_taken_away(self) -> bool:
        if self.is_async:
            return any([await hold.is_taken_away_async() for hold in self.holds])
        return any(hold.is_taken_away() for hold in self.holds)
