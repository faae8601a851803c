"""Tracks the open fenced transactions, and the locks whose tickets each one carries.

A lock stays held until its transaction ends, also if the program releases it earlier. Otherwise the
next holder could read before the commit, and would then have this transaction aborted. Only a loss,
as by `at_most`, ends the lock sooner.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from lockd import _lockd
from lockd._errors import Outcome, UnknownError, widen_outcome
from lockd._hold import release_all, release_all_async
from lockd._implicit_nesting import find_opener, is_caller
from lockd._refusals import is_stale, may_be_fence, outcome_of_failed_commit, stopped_by_fence
from lockd._scope import Scope, current_subjects
from lockd._tickets import presentable
from lockd._waiting import current_actor

if TYPE_CHECKING:
    from lockd._drivers import Target
    from lockd._errors import LockLost
    from lockd._hold import Hold


class Transaction:
    """The database transaction of a block and its nested blocks, or for Redis their connection.

    If a block commits or rolls back by itself, this object continues with the next transaction.
    """

    def __init__(self, target: Target, lock: str) -> None:
        # The name of the outermost block's lock, for messages.
        self.lock = lock
        # The argument of `fenced` is kept so that its `id` stays unique.
        self.source = target.source
        self.pool = None if target.pool is None else _key(target.pool)
        self.handle: Any = None
        # The adapter's state for this transaction, which nested blocks share.
        self.adapter: Any = None
        # The `fenced` blocks whose tickets are presented in this transaction.
        self.blocks: list[Block] = []
        # The number of database transactions that have ended.
        self.ended = 0
        # Whether the caller has begun this transaction, and will end it after the blocks.
        self.is_joined = False
        self.is_committing = False
        self.is_closed = False
        # Removes this transaction from `_OPEN`, and its hooks from the library's objects.
        self.hooks = ExitStack()

    @property
    def holds(self) -> list[Hold]:
        return list(dict.fromkeys(block.hold for block in self.blocks))

    @property
    def running(self) -> list[Block]:
        """The blocks that have not ended, the outermost first."""
        return [block for block in self.blocks if block.is_running]

    def is_current(self) -> bool:
        return any(block.scope.is_current() for block in self.running)

    def register(self, handle: object) -> None:
        """Let blocks join this transaction by passing `handle`."""
        _OPEN[_key(handle)] = self
        self.hooks.callback(_OPEN.pop, _key(handle), None)

    def tickets(self) -> str:
        return presentable(self.holds)

    def check(self) -> None:
        """Raise `LockLost` if one of the locks is lost."""
        for hold in self.holds:
            hold.check_not_lost(Outcome.ROLLED_BACK)

    def loss(self, error: BaseException, holds: list[Hold]) -> LockLost | None:
        """Return the `LockLost` that replaces a driver's error, if the fence caused the error."""
        if is_stale(error) or (may_be_fence(error) and any(it.is_taken_away() for it in holds)):
            return stopped_by_fence(holds, error, self.outcome_after(error))
        return None

    async def loss_async(self, error: BaseException, holds: list[Hold]) -> LockLost | None:
        if is_stale(error) or (
            may_be_fence(error) and any([await it.is_taken_away_async() for it in holds])
        ):
            return stopped_by_fence(holds, error, self.outcome_after(error))
        return None

    def outcome_after(self, error: BaseException) -> Outcome:
        return outcome_of_failed_commit(error) if self.is_committing else Outcome.ROLLED_BACK

    def finish(self, outcome: Outcome) -> list[Hold]:
        """Record the end of a database transaction. Return the locks that are due for release."""
        self.ended += 1
        self.is_committing = False
        for block in self.blocks:
            block.record(outcome)
        return self._keep(self.running)

    def end(self) -> None:
        release_all(self.close())

    async def end_async(self) -> None:
        await release_all_async(self.close())

    def close(self) -> list[Hold]:
        """Return the locks that are due for release."""
        self.is_closed = True
        self.hooks.close()
        return self._keep([])

    def _keep(self, kept: list[Block]) -> list[Hold]:
        blocks, self.blocks = self.blocks, kept
        return [block.hold for block in blocks if block not in kept and block.hold.unpin(block)]


# The open transactions, by the `_key` of the object that their blocks yield.
_OPEN: dict[object, Transaction] = {}


def _key(target: object) -> object:
    return _lockd.generation(), id(target)


class Block:
    """One `with lock.fenced(..)` block. A nested block joins the transaction of the outer one."""

    is_explicit = True
    is_committing = False

    def __init__(self, hold: Hold, target: Target) -> None:
        hold.has_seen_work = True
        hold.check(Outcome.ROLLED_BACK)
        self.hold = hold
        self.source = target.source
        new = Transaction(target, hold.name)
        self.transaction = _find(target, new)
        self.is_nested = self.transaction is not new
        self._is_outermost = not self.transaction.running
        if self.is_nested:
            _check_turn(self.transaction, target)
        elif target.pool is None:
            new.hooks.callback(_OPEN.pop, _key(target.source), None)
        self.target = self.transaction.handle if self.is_nested else target.source
        self.outcome = Outcome.ROLLED_BACK
        self._wrapped_commits = hold.wrapped_commits
        self.is_running = True
        # Whether the program's code in the block has ended without an exception.
        self.is_complete = False
        self._has_begun = self._has_final_commit = False
        self.scope: Scope = Scope(self)
        self.opener = find_opener()
        self.transaction.blocks.append(self)
        hold.pin(self)

    @property
    def holds(self) -> list[Hold]:
        return list(dict.fromkeys([*self.transaction.holds, self.hold]))

    @property
    def commits(self) -> bool:
        """Whether the transaction ends with this block."""
        return self._is_outermost and not self.transaction.is_joined

    def begin(self, handle: object) -> None:
        """Note that the tickets were accepted."""
        self._has_begun = True
        if not self.is_nested:
            self.transaction.handle = handle
            if handle is not self.transaction.source:
                self.transaction.register(handle)

    def complete(self) -> None:
        """Note the normal end of the block's code, and raise an error if it must not commit."""
        self.is_complete = True
        if self.is_nested and self.transaction.is_closed:
            raise UnknownError(
                f"the transaction that lock {self.hold.name} had joined ended before the inner "
                "`fenced` block did: wait for that block inside the outer one"
            )
        self.transaction.check()
        self.hold.check_not_lost(Outcome.ROLLED_BACK)

    def record(self, outcome: Outcome) -> None:
        if outcome is not Outcome.ROLLED_BACK:
            self.outcome = self.hold.outcome = outcome
            self._has_final_commit = self.is_complete and outcome is Outcome.COMMITTED

    def add_outcome(self, error: Exception) -> None:
        """Add the outcome to an error of lockd, or of a callback that ran after the commit."""
        widen_outcome(error, self.outcome)
        if self.hold.wrapped_commits != self._wrapped_commits:
            widen_outcome(error, self.hold.outcome)
        if self._has_final_commit:
            vars(error).setdefault("outcome", self.outcome)

    def running_outcome(self) -> Outcome | None:
        return self.outcome if self.scope.is_current() else None

    def is_callers(self) -> bool:
        return self.transaction.is_current()

    def withdraw(self) -> None:
        """Take this block's tickets out of the set, because no uncommitted write needs them."""
        if self in self.transaction.blocks:
            self.transaction.blocks.remove(self)

    def end(self) -> None:
        release_all(self._close())

    async def end_async(self) -> None:
        await release_all_async(self._close())

    def _close(self) -> list[Hold]:
        self.is_running = False
        self.scope.close()
        self.opener = None
        if not self._has_begun:
            self.withdraw()
        is_last = self.commits or not (self.is_nested or self._has_begun)
        due = self.transaction.close() if is_last else []
        if self not in self.transaction.blocks and self.hold.unpin(self):
            due.append(self.hold)
        return due


def _find(target: Target, new: Transaction) -> Transaction:
    """Return the transaction that a block on `target` joins, or else `new`."""
    if target.pool is None:
        return _OPEN.setdefault(_key(target.source), new)
    blocks = (it for it in current_subjects() if isinstance(it, Block))
    callers = (it.transaction for it in blocks if is_caller(it.opener))
    return next((it for it in callers if it.pool == new.pool and not it.is_closed), new)


def _check_turn(transaction: Transaction, target: Target) -> None:
    """Refuse a block whose work an unrelated or concurrent block could roll back."""
    running = transaction.running
    if not running or target.pool is not None:
        return
    name = type(target.source).__name__
    # A connection that `fenced` took from a pool cannot be shared by mistake, because only the code
    # in the outer block knows it.
    may_be_shared = transaction.source is target.source and not target.is_private
    if may_be_shared and not transaction.is_current():
        raise RuntimeError(
            f"another thread or task is using this {name} under lock {transaction.lock}: "
            "pass a pool, or give each its own connection"
        )
    innermost = running[-1].scope
    are_tasks = all(isinstance(it, asyncio.Task) for it in (innermost.actor, current_actor()))
    if len(running) > 1 and are_tasks and target.has_savepoints and not innermost.is_inherited():
        raise RuntimeError(
            f"another task has an inner `fenced` block on this {name}, and their savepoints would "
            "overlap: await one block at a time"
        )
