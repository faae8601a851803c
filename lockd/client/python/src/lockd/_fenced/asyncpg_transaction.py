"""The transaction that nested `fenced` blocks share on a connection of asyncpg."""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Any

import asyncpg

from lockd._errors import DefiniteError, Outcome, UnknownError
from lockd._refusals import outcome_of_failed_commit
from lockd._tickets import SET_CONFIG, Secret, accepted_passes
from lockd._wrapper.statements import POSTGRES, Kind
lazy from lockd._fenced.block import Block
lazy from lockd._hold import Hold

ENDINGS = {Kind.COMMIT, Kind.ROLLBACK}

# Unlike a SELECT, a SHOW does not take the transaction's snapshot.
_SHOW_LEVEL = "SHOW transaction_isolation"
_SHOW_PASSES = "SHOW fence.ticket"
_KEEPING_SNAPSHOT = ("repeatable read", "serializable")

# The open transactions, by the `id` of their connection.
_OPEN: dict[int, Transaction] = {}


class Transaction:
    def __init__(self, outermost: Block) -> None:
        self.connection: Any = None
        # The blocks whose tickets were presented, and the blocks that have not ended.
        self.blocks = [outermost]
        self.running: list[Block] = []
        # The number of failed inner blocks whose work may still be in the transaction.
        self.pending_rollbacks = 0
        self._own: Any = None
        self._is_ended = self._keeps_snapshot = False
        # The values that the gateway has given to `fence.ticket`.
        self._passes: list[str] = []
        self._cleanup = AsyncExitStack()

    @staticmethod
    def on(connection: object) -> Transaction | None:
        return _OPEN.get(id(connection))

    @property
    def holds(self) -> list[Hold]:
        return [block.hold for block in self.blocks]

    async def begin(self, target: Any, tickets: str) -> None:
        if isinstance(target, asyncpg.Pool):
            target = await self._cleanup.enter_async_context(target.acquire())
        self.connection, _OPEN[id(target)] = target, self
        self._cleanup.callback(_OPEN.pop, id(target))
        # The program can nest `connection.transaction()` only in a transaction of this kind.
        self._own = target.transaction()
        await self._own.start()
        self._keeps_snapshot = await target.fetchval(_SHOW_LEVEL) in _KEEPING_SNAPSHOT
        await self.present(tickets)
        # The program may also use the connection that it has passed, which has no guard.
        target.add_query_logger(self._observe)

    async def present(self, tickets: str) -> None:
        if not tickets:
            return
        if self._keeps_snapshot:
            # `set_config` would take the snapshot, after which no inner block's lock could join.
            await self.connection.execute(f"SET LOCAL fence.ticket = '{tickets}'")
            passes = Secret(await self.connection.fetchval(_SHOW_PASSES))
        else:
            # A parameter keeps the tickets out of the statement's text, which tracers record.
            passes = Secret(await self.connection.fetchval(SET_CONFIG.format("$1"), tickets))
        self._passes.append(accepted_passes(passes))

    def note_end(self) -> None:
        """Record that the program has sent a COMMIT or ROLLBACK of its own."""
        self._is_ended = True
        self._record(Outcome.UNKNOWN)

    async def notice_end(self) -> None:
        # asyncpg calls its loggers in the next iteration of the event loop.
        await asyncio.sleep(0)
        if self._passes and not (self._is_closed() or self.connection.is_in_transaction()):
            self.note_end()

    def check_not_ended(self) -> None:
        if not (self._is_closed() or self.connection.is_in_transaction()):
            self.note_end()
        if self._is_ended:
            raise UnknownError(
                f"lock {self.holds[0].name}: the `fenced` block's transaction or ticket was ended "
                "from inside, so read the data before you repeat the work. Do not send COMMIT or "
                "ROLLBACK in the block: use one block for each transaction"
            )

    async def verify(self) -> None:
        """Raise an error unless all the work is in this transaction, and can commit."""
        self.check_not_ended()
        if not (self.pending_rollbacks or self._is_closed()):
            with suppress(asyncpg.InFailedSQLTransactionError):
                # A test cell has no tickets, and any statement reveals a failed transaction.
                found = await self.connection.fetchval(
                    _SHOW_PASSES if self._passes else _SHOW_LEVEL
                )
                if self._passes and found not in self._passes:
                    self.note_end()
                self.check_not_ended()
                return
        raise DefiniteError(
            f"lock {self.holds[0].name}: the fenced block's work was rolled back, because a "
            "statement failed and the block ignored the error: let it propagate, or put the "
            "statement in a savepoint. After a deadlock or a broken connection, repeat the whole "
            "transaction"
        )

    async def commit(self) -> None:
        self.connection.remove_query_logger(self._observe)
        outermost, outcome = self.blocks[0], Outcome.COMMITTED
        outermost.is_committing = True
        try:
            await self._own.commit()
        except BaseException as error:
            outcome = outcome_of_failed_commit(error)
            raise
        finally:
            if outcome is not Outcome.UNKNOWN:
                outermost.is_committing, self._own = False, None
            if outcome is not Outcome.ROLLED_BACK:
                self._record(outcome)

    async def close(self) -> None:
        """Roll back unless `commit` has ended the transaction, and return a pool's connection."""
        async with self._cleanup:
            try:
                if self._own is not None:
                    await self.notice_end()
                    with suppress(Exception):
                        self.connection.remove_query_logger(self._observe)
                        await self._own.rollback()
                        self._own = None
            finally:
                if self._own is not None and not self._is_closed():
                    self.connection.terminate()

    def _observe(self, record: Any) -> None:
        if ENDINGS.intersection(POSTGRES.kinds(record.query)):
            self.note_end()

    def _record(self, outcome: Outcome) -> None:
        for block in self.blocks:
            block.record(outcome)

    def _is_closed(self) -> bool:
        # A pool takes a broken connection back at once, and its proxy then refuses every call.
        with suppress(asyncpg.InterfaceError):
            return bool(self.connection.is_closed())
        return True
