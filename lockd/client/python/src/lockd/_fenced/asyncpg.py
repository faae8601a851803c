"""`fenced` for asyncpg: the outermost block is a transaction, and an inner block a savepoint."""

from contextlib import suppress
from typing import Any

import asyncpg

from lockd._errors import DefiniteError, InvalidArgument
from lockd._fenced.asyncpg_guard import Guarded
from lockd._fenced.asyncpg_transaction import Transaction
from lockd._fenced.block import Block
from lockd._tickets import presentable
lazy from lockd._hold import Hold


def new_block(hold: Hold, target: Any) -> Block:
    if isinstance(target, asyncpg.Pool) or hasattr(target, "is_in_transaction"):
        return AsyncpgBlock(hold, target)
    raise TypeError(f"`lock.fenced` cannot use {type(target)}: pass a pool or a connection")


class AsyncpgBlock(Block):
    def check(self) -> None:
        """Refuse a statement that would run without this block's tickets."""
        if self not in self.transaction.running:
            raise RuntimeError(
                f"this connection belongs to a `fenced` block of lock {self.hold.name} that has "
                "ended: use it only inside that block"
            )
        self.transaction.check_not_ended()

    def _join(self) -> None:
        target, found = self.target, Transaction.on(self.target)
        if isinstance(target, asyncpg.Pool):
            self._refuse_same_pool()
        elif isinstance(target, Guarded):
            target.lockd_block.check()
            found = target.lockd_block.transaction
        elif found is None and target.is_in_transaction():
            raise InvalidArgument(
                "`lock.fenced(..)` has to commit before the lock is released, and this connection "
                "is inside a transaction block: use `fenced` in place of that block"
            )
        if found is not None:
            self.outer = outer = (found.running or found.blocks)[-1]
            is_given = isinstance(target, Guarded) and target.lockd_block is outer
            if not (found.running and (is_given or outer.scope.is_inherited())):
                raise RuntimeError(
                    f"another task is using this connection under lock {outer.hold.name}: await "
                    "one block at a time, or give each task a block of its own on a pool"
                )
            self.holds = list(dict.fromkeys([*found.holds, self.hold]))
        self.transaction: Transaction = found or Transaction(self)
        self.transaction.running.append(self)
        self._savepoint: str | None = None

    async def _begin(self) -> Any:
        transaction = self.transaction
        if self.outer is None:
            await transaction.begin(self.target, presentable(self.holds))
            self.hold.fenced_transactions += 1
        else:
            self.check()
            await transaction.connection.execute(savepoint := f"SAVEPOINT lockd_{id(self)}")
            self._savepoint = savepoint
            await transaction.present(presentable(self.holds))
            self.hold.fenced_transactions += self.hold not in transaction.holds
            transaction.blocks.append(self)
        return Guarded(transaction.connection, self)

    async def _end(self, *, has_failed: bool) -> None:
        transaction, running = self.transaction, self.transaction.running
        if self not in running:
            if has_failed:
                return
            raise self._overlap()
        has_inner = running[-1] is not self
        del running[running.index(self) :]
        # The locks of finished inner blocks also decide whether the work can commit.
        self.holds = list(dict.fromkeys([*self.holds, *transaction.holds]))
        is_done = False
        try:
            if not has_failed:
                await transaction.notice_end()
                self._check_not_lost()
                await transaction.verify()
                if has_inner:
                    raise self._overlap()
                await (transaction.commit() if self.outer is None else self._send("RELEASE"))
                is_done = True
        finally:
            if self.outer is None:
                await transaction.close()
            elif self._savepoint and not is_done:
                await self._undo()

    def _finished(self) -> list[Block]:
        blocks = self.transaction.blocks
        if self.outer is None:
            return blocks
        return [] if self in blocks and self.transaction.running else [self]

    async def _send(self, verb: str) -> None:
        await self.transaction.connection.execute(f"{verb} {self._savepoint}")

    async def _undo(self) -> None:
        transaction = self.transaction
        transaction.pending_rollbacks += 1
        await transaction.notice_end()
        with suppress(Exception):
            transaction.check_not_ended()
            await self._send("ROLLBACK TO")
            transaction.pending_rollbacks -= 1

    def _overlap(self) -> DefiniteError:
        return DefiniteError(
            f"lock {self.hold.name}: an outer `fenced` block ended before its inner block, so the "
            "work of both was rolled back: await the inner block inside the outer one"
        )
