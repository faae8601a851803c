"""Presents a wrapped connection's tickets to PostgreSQL."""

from lockd._refusals import sqlstate_of
from lockd._tickets import SET_CONFIG, Secret, accepted_passes
from lockd._wrapper.fence import Fence, cannot_fence
from lockd._wrapper.statements import Kind
from lockd._wrapper.wire import Status
lazy from lockd._wrapper.call import Call

# The SQLSTATEs of a statement such as VACUUM, and of a procedure that commits, in a transaction.
_IN_TRANSACTION = "25001"
_ENDS_TRANSACTION = "2D000"
# Unlike a SELECT, a SHOW does not take the transaction's snapshot.
_SHOW_LEVEL = "SHOW transaction_isolation"


class PostgresFence(Fence):
    async def after(self, call: Call, error: BaseException | None) -> None:
        await super().after(call, error)
        state = sqlstate_of(error) if call.is_short and error is not None else None
        if state in (_IN_TRANSACTION, _ENDS_TRANSACTION):
            raise cannot_fence(f"a statement that needs autocommit ({error})") from error

    async def _prepare(self, call: Call) -> bool:
        wire = self.wire
        if not self.carried.presented or self.carried.is_in_doubt:
            await wire.synchronize()
        status = wire.status()
        # Where no ticket is presented, the statement fails by itself or cannot write.
        if status in (Status.FAILED, Status.CLOSED):
            return False
        if status is Status.IDLE and wire.is_autocommit():
            if call.kind in (Kind.SAVEPOINT, Kind.LOCK):
                return False
            await self._begin_short(call)
        elif call.kind is Kind.LOCK and not self.carried.presented:
            # A program that locks a table first expects its snapshot to follow that lock.
            return await wire.execute(_SHOW_LEVEL) not in ("repeatable read", "serializable")
        return True

    async def _present(self, call: Call, tickets: str, *, is_new: bool) -> None:
        wire, carried = self.wire, self.carried
        if not tickets:
            return
        # The gateway refuses to accept tickets again after a snapshot, so look before presenting.
        if is_new or await wire.execute("SHOW fence.ticket") != carried.passes:
            query = SET_CONFIG.format(wire.placeholder(1))
            passes = Secret(await wire.execute(query, tickets))
            if wire.status() is Status.IDLE:
                # Some drivers overlook a COMMIT statement, and then begin no transaction.
                await self._begin_short(call)
                passes = Secret(await wire.execute(query, tickets))
            carried.passes = accepted_passes(passes)
        await self._verify("SHOW fence.scope")

    async def _begin_short(self, call: Call) -> None:
        if self.wire.is_pipelining():
            raise cannot_fence(
                "an autocommit pipeline (use `transaction()`, or turn autocommit off)"
            )
        if call.is_stream:
            # If the program stops early, a finalizer commits, and cannot report a refusal.
            raise cannot_fence("`stream()` outside a transaction (use `transaction()`)")
        await super()._begin_short(call)
