"""Stand-ins for the `driver_connection` of an asyncpg engine, and for its statements."""

from contextlib import suppress
from typing import Any

from lockd._errors import LockLost
from lockd._proxy import Proxy
from lockd._wrapper.postgres import PostgresFence
from lockd._wrapper.stand_in import StandIn, sending_async
from lockd._wrapper.statements import Kind
from lockd._wrapper.wire import Status, Wire, status_of_asyncpg
lazy from lockd._carried import Carried
lazy from lockd._wrapper.fence import Fence


def wrap(connection: Any, carried: Carried) -> Any:
    return _Connection(connection, lockd_fence=PostgresFence(_Wire(connection), carried))


class _Wire(Wire):
    is_async = True

    def status(self) -> Status:
        return status_of_asyncpg(self.connection)

    def is_autocommit(self) -> bool:
        return True

    def placeholder(self, position: int) -> str:
        return f"${position}"

    async def execute(self, statement: str, *parameters: str) -> Any:
        return await self.connection.fetchval(statement, *parameters)

    async def rollback(self) -> None:
        await self.connection.execute("ROLLBACK")

    def close(self) -> None:
        self.connection.terminate()


class _Connection(StandIn):
    execute = sending_async("execute")
    executemany = sending_async("executemany")
    fetch = sending_async("fetch")
    fetchmany = sending_async("fetchmany")
    fetchrow = sending_async("fetchrow")
    fetchval = sending_async("fetchval")
    copy_from_query = sending_async("copy_from_query")
    copy_from_table = sending_async("copy_from_table", Kind.QUERY)
    copy_records_to_table = sending_async("copy_records_to_table", Kind.WRITE)
    copy_to_table = sending_async("copy_to_table", Kind.WRITE)
    reset = sending_async("reset", Kind.ROLLBACK)

    def cursor(self, query: str, *arguments: object, **options: object) -> Any:
        made = self.lockd_driver.cursor(query, *arguments, **options)
        return _CursorFactory(made, self.lockd_fence, query)

    async def prepare(self, query: str, **options: object) -> Any:
        # Present the tickets first: PostgreSQL takes the transaction's snapshot when it prepares
        # a statement, and under REPEATABLE READ the gateway refuses tickets after that.
        fence = self.lockd_fence
        async with fence.call(Kind.QUERY if fence.is_open() else Kind.SETTING):
            return _Prepared(await self.lockd_driver.prepare(query, **options), fence, query)

    def transaction(self, **options: object) -> Any:
        block = self.lockd_driver.transaction(**options)
        return _Transaction(block, lockd_fence=self.lockd_fence, is_savepoint=False)


def _running(name: str) -> Any:
    """Define a method that runs its object's statement, or a part of it."""

    async def run(self: Any, *arguments: object, **options: object) -> object:
        method = getattr(self.lockd_target, name)
        call = self.lockd_fence.call(self.lockd_query, is_batch=name == "executemany")
        return await call.run_async(lambda: method(*arguments, **options))

    return run


class _Statement(Proxy):
    """An object that runs its statement later, under the locks that its caller holds then."""

    def __init__(self, target: object, fence: Fence, query: str) -> None:
        super().__init__(target, lockd_fence=fence, lockd_query=query)


class _Prepared(_Statement):
    executemany = _running("executemany")
    fetch = _running("fetch")
    fetchmany = _running("fetchmany")
    fetchrow = _running("fetchrow")
    fetchval = _running("fetchval")

    def cursor(self, *arguments: object, **options: object) -> Any:
        made = self.lockd_target.cursor(*arguments, **options)
        return _CursorFactory(made, self.lockd_fence, self.lockd_query)


class _CursorFactory(_Statement):
    def __aiter__(self) -> Any:
        return _Rows(self.lockd_target.__aiter__(), self.lockd_fence, self.lockd_query)

    def __await__(self) -> Any:
        return self._open().__await__()

    async def _open(self) -> _Cursor:
        async with self.lockd_fence.call(self.lockd_query):
            return _Cursor(await self.lockd_target, self.lockd_fence, self.lockd_query)


class _Cursor(_Statement):
    fetch = _running("fetch")
    fetchrow = _running("fetchrow")
    forward = _running("forward")


class _Rows(_Statement):
    def __aiter__(self) -> Any:
        return self

    async def __anext__(self) -> Any:
        async with self.lockd_fence.call(self.lockd_query):
            # Inside this block, `StopAsyncIteration` would count as a failed statement.
            with suppress(StopAsyncIteration):
                return await self.lockd_target.__anext__()
        raise StopAsyncIteration


class _Transaction(Proxy):
    async def start(self) -> None:
        vars(self)["is_savepoint"] = self.lockd_fence.is_open()
        async with self._call(Kind.BEGIN, Kind.SAVEPOINT):
            await self.lockd_target.start()

    async def commit(self) -> None:
        try:
            async with self._call(Kind.COMMIT, Kind.SETTING):
                await self.lockd_target.commit()
        except LockLost:
            # The fence has rolled back, but asyncpg would take its next block for a savepoint.
            with suppress(Exception):
                await self.rollback()
            raise

    async def rollback(self) -> None:
        async with self._call(Kind.ROLLBACK, Kind.MAY_DROP_TICKETS):
            await self.lockd_target.rollback()

    __aenter__ = start

    async def __aexit__(self, *failure: object) -> None:
        await (self.commit() if failure[0] is None else self.rollback())

    def _call(self, of_transaction: Kind, of_savepoint: Kind) -> Any:
        return self.lockd_fence.call(of_savepoint if self.is_savepoint else of_transaction)
