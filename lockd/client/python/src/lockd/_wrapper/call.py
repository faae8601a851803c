"""Runs one call of a driver between the steps of its `Fence`, whatever interrupts them.

A signal's handler can raise an exception at any function's entry, including that of `__exit__`. So
the `run` methods settle the call again outside their `with` block. If that is interrupted too, the
connection's next call settles it.
"""

from collections.abc import Awaitable, Callable, Iterator

from lockd._carried import Joined
from lockd._coroutines import run
from lockd._refusals import is_interruption, is_stale
lazy from lockd._wrapper.fence import Fence
lazy from lockd._wrapper.statements import Kind


class Call:
    """One call of the driver. Under asyncio, it can also be an `async with` block."""

    def __init__(
        self, fence: Fence, statement: object, *, is_batch: bool = False, is_stream: bool = False
    ) -> None:
        self._fence = fence
        self.statement = statement
        self.is_batch = is_batch
        # Whether the program reads the rows while the statement runs, and may stop at any row.
        self.is_stream = is_stream
        # The kind is determined only if the statement may need a ticket or a refusal.
        self.kind: Kind | None = None
        # Whether the fence has begun a transaction for this call.
        self.is_short = False
        # Keeps the locks while their tickets are presented, because their blocks may end meanwhile.
        self.reserved = Joined()
        self._has_turn = self._is_settled = self._continues = False

    def run[T](self, action: Callable[[], T]) -> T:
        fence = self._fence
        # Threads that share the connection must not enter each other's short transactions.
        with fence.wire.thread_turn:
            try:
                with self:
                    return action()
            except BaseException as error:
                fence.unsettled = self
                run(self.settle(error))
                raise

    async def run_async[T](self, action: Callable[[], Awaitable[T]]) -> T:
        try:
            async with self:
                return await action()
        except BaseException as error:
            await self.settle(error)
            raise

    def run_generator[T](self, action: Callable[[], Iterator[T]]) -> Iterator[T]:
        with self._fence.wire.thread_turn:
            try:
                with self:
                    yield from action()
            except BaseException as error:
                self._fence.unsettled = self
                run(self.settle(error))
                raise

    async def settle(self, error: BaseException | None) -> None:
        """Clean up after an error, or with `None` after an earlier interruption. Idempotent."""
        fence = self._fence
        try:
            if self.kind is not None and not self._is_settled:
                fence.carried.has_met_loss |= error is not None and is_stale(error)
                if error is None or is_interruption(error):
                    await fence.recover(self, error)
                await fence.clean_up(self)
            self._is_settled, fence.unsettled = True, None
        finally:
            self._end_turn()

    async def __aenter__(self) -> None:
        fence = self._fence
        if fence.wire.is_async:
            await fence.wire.take_turn()
            self._has_turn = True
        try:
            if fence.unsettled:
                await fence.unsettled.settle(None)
            if self._begin():
                await fence.before(self)
        except BaseException as error:
            await self.settle(error)
            raise

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        fence = self._fence
        try:
            if self._end(error):
                await fence.after(self, error)
        except BaseException as failure:
            await self.settle(failure)
            raise
        if error is not None:
            await self.settle(error)
        self._end_turn()

    # The next two methods spare most calls the cost of a coroutine. If they raise an exception,
    # their callers settle the call.

    def __enter__(self) -> None:
        fence = self._fence
        if fence.wire.is_async or fence.unsettled:
            run(self.__aenter__())
        elif self._begin():
            run(fence.before(self))

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._has_turn or error is not None:
            run(self.__aexit__(kind, error, traceback))
        elif self._end(None):
            run(self._fence.after(self, None))

    def _begin(self) -> bool:
        """Classify the statement, and return whether it needs the fence's `before`."""
        fence = self._fence
        if not fence.is_needed():
            return False
        self.kind = fence.kind_of(self.statement)
        self._continues = fence.try_continue(self.kind)
        return not self._continues

    def _end(self, error: BaseException | None) -> bool:
        """Note the driver's result, and return whether the call needs the fence's `after`."""
        if error is None:
            self._fence.observe(self.statement)
            if self._continues and self._fence.is_open():
                return False
        return self.kind is not None

    def _end_turn(self) -> None:
        if self._has_turn:
            self._fence.wire.end_turn()
            self._has_turn = False
