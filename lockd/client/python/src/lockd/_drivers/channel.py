"""Follows the transactions on a fenced connection, and records how each one ends.

All commits and rollbacks that an adapter can intercept pass through here. The subclasses in
`channel_postgres` and `channel_mysql` present the tickets, and detect the other ends of a
transaction.
"""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING

from lockd._carried import Carried
from lockd._drivers import package_of, sql
from lockd._drivers.link import Status, run
from lockd._drivers.versions import require_supported
from lockd._errors import Error, Outcome
from lockd._refusals import hiding_tickets, is_stale, unknown_commit
from lockd._tickets import presentable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from lockd._block import Block, Transaction
    from lockd._drivers.link import Link


class Channel:
    """A connection to any database. This base class serves only a test cell, without tickets."""

    def __init__(self, link: Link, transaction: Transaction) -> None:
        require_supported(package_of(link.driver_connection()))
        self.link = link
        self.transaction = transaction
        # Whether the tickets were presented in the current database transaction.
        self.is_fenced = False
        # Whether the transaction must not commit, because a rollback to a savepoint has failed.
        self.is_doomed = False
        # On a wrapped connection, the wrapper and this channel present each other's locks.
        fence = getattr(link.driver_connection(), "lockd_fence", None)
        self.carried: Carried = fence.carried if fence else Carried()
        self._is_wrapped = fence is not None

    async def present(self) -> None:
        """Present the current tickets, in a new transaction unless one is open."""
        holds, carried = self.transaction.holds, self.carried
        if self._is_wrapped:
            holds = list(dict.fromkeys([*holds, *carried.wanted()]))
            carried.invite(self.transaction)
        try:
            with hiding_tickets(clears_frames=True):
                await self._present(presentable(holds))
        except Exception as error:
            carried.has_met_loss |= is_stale(error)
            raise
        carried.note_presented(holds)
        self.is_fenced = True

    async def add(self) -> None:
        """Present more tickets outside a savepoint. A refusal leaves the transaction intact."""
        await self.present()

    async def resume(self) -> None:
        """Fence the next transaction after the block has ended one."""
        if not self.is_fenced and not self.link.sees_begin:
            await self.present()

    async def notice_end(self) -> None:
        """Record a commit or rollback of the block that the adapter could not intercept."""

    async def check_not_failed(self) -> None:
        """Raise an error if the transaction can only roll back."""
        if self.is_doomed or (self.is_fenced and self.link.status() is Status.CLOSED):
            raise sql.aborted(self.transaction)

    async def withdraw(self, block: Block) -> None:
        """Free the lock of an inner block that has ended its transaction, and not written since."""
        if not self.is_fenced:
            block.withdraw()
        await self.resume()

    async def commit(self) -> None:
        """Commit if the locks are held and the transaction is intact. Otherwise roll back."""
        transaction = self.transaction
        try:
            transaction.check()
            await self._verify()
            if self.is_fenced or self.link.status() is not Status.CLOSED:
                transaction.is_committing = True
                await self._commit()
        except BaseException as error:  # noqa: BLE001
            outcome, holds = transaction.outcome_after(error), transaction.holds
            try:
                await self._roll_back_or_close()
                if isinstance(error, Error) or not isinstance(error, Exception):
                    raise
                if lost := await self.link.loss(transaction, error):
                    raise lost from error
                if outcome is Outcome.UNKNOWN:
                    raise unknown_commit(holds, error) from error
                raise
            finally:
                await self.finish(outcome)
        await self.finish(Outcome.COMMITTED)

    async def rollback(self) -> None:
        """Roll back at the program's request."""
        try:
            with suppress(Exception):
                await self._notice_commit()
            await self.link.rollback()
        finally:
            await self.finish(Outcome.ROLLED_BACK)

    async def abandon(self) -> None:
        """Roll back after an error, which a failure of the rollback must not replace."""
        try:
            await self._roll_back_or_close()
        finally:
            await self.finish(Outcome.ROLLED_BACK)

    async def finish(self, outcome: Outcome) -> None:
        """Record the end of the transaction, and release the locks that only it has kept."""
        self.is_fenced = self.is_doomed = False
        if not self._is_wrapped:
            self.carried.leave()
        await self.link.release(self.transaction.finish(outcome))

    async def _present(self, tickets: str) -> None:
        pass

    async def _commit(self) -> None:
        await self.link.commit()

    async def _notice_commit(self) -> None:
        """Look for a commit of the block, which the coming rollback will not undo."""
        await self.notice_end()

    async def _verify(self) -> None:
        """Raise an error if a COMMIT would not commit all work since the block's last own one."""
        await self.notice_end()
        await self.check_not_failed()

    async def _roll_back_or_close(self) -> None:
        is_rolled_back = False
        try:
            holds = self.transaction.holds
            self.carried.has_met_loss |= any(it.lost.is_set() for it in holds)
            if not self.transaction.is_committing:
                with suppress(Exception):
                    await self._notice_commit()
            with suppress(Exception):
                await self.link.rollback()
                is_rolled_back = True
        finally:
            if not is_rolled_back:
                with suppress(Exception):
                    self.link.close()


class _Outermost:
    """The beginning and end of a block that has its own transaction."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    async def enter(self) -> None:
        await self._channel.present()

    async def succeed(self) -> None:
        # An inner block that another task has left running must not use the connection any more.
        self._channel.transaction.is_closed = True
        await self._channel.commit()

    async def fail(self) -> None:
        self._channel.transaction.is_closed = True
        await self._channel.abandon()


class _Savepoint:
    """The beginning and end of a nested block."""

    def __init__(self, channel: Channel, block: Block) -> None:
        self._channel = channel
        self._block = block
        self._name = f"SAVEPOINT lockd_{id(block)}"
        # The value of `Transaction.ended` when the savepoint was made.
        self._made_at: int | None = None

    async def enter(self) -> None:
        channel = self._channel
        await channel.notice_end()
        # A rollback to the savepoint must not undo the outer blocks' tickets.
        if is_new := not channel.is_fenced:
            await channel.present()
        await channel.link.execute(self._name)
        self._made_at = channel.transaction.ended
        if not is_new:
            await channel.present()

    async def succeed(self) -> None:
        channel = self._channel
        try:
            await channel.notice_end()
            await channel.check_not_failed()
            if self._made_at == channel.transaction.ended:
                await channel.link.execute(f"RELEASE {self._name}")
            else:
                await channel.withdraw(self._block)
        except BaseException as error:
            await self.fail()
            if sql.is_missing_savepoint(error):
                raise sql.aborted(channel.transaction) from error
            raise

    async def fail(self) -> None:
        channel = self._channel
        if self._made_at is None or channel.transaction.is_closed:
            return
        is_undone = False
        try:
            with suppress(Exception):
                await channel.notice_end()
            with suppress(Exception):
                if self._made_at == channel.transaction.ended:
                    channel.carried.is_in_doubt = True
                    await channel.link.execute(f"ROLLBACK TO {self._name}")
                else:
                    # The current transaction began in this block, so it has no other work.
                    await channel.rollback()
                    await channel.withdraw(self._block)
                is_undone = True
        finally:
            channel.is_doomed |= not is_undone


@contextmanager
def fencing(channel: Channel, block: Block) -> Iterator[None]:
    """Run a block on a driver's own connection."""
    steps = _Savepoint(channel, block) if block.is_nested else _Outermost(channel)
    try:
        run(steps.enter())
        yield
    except BaseException:
        run(steps.fail())
        raise
    run(steps.succeed())


@asynccontextmanager
async def fencing_async(channel: Channel, block: Block) -> AsyncIterator[None]:
    steps = _Savepoint(channel, block) if block.is_nested else _Outermost(channel)
    try:
        await steps.enter()
        yield
    except BaseException:
        await steps.fail()
        raise
    await steps.succeed()
