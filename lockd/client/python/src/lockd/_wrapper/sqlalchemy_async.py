"""Stand-ins for SQLAlchemy's adapters of asyncio drivers, and for the connections inside them."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lockd._drivers.link import Status, status_of, status_of_asyncpg
from lockd._errors import LockLost
from lockd._proxy import Proxy
from lockd._wrapper import dbapi
from lockd._wrapper.dbapi import sending_async
from lockd._wrapper.fence import Fence
from lockd._wrapper.mysql import MysqlFence
from lockd._wrapper.postgres import PostgresFence
from lockd._wrapper.statements import Kind
from lockd._wrapper.wire import Wire

if TYPE_CHECKING:
    from lockd._hold import Hold


def wrap(adapter: Any, driver: str) -> Any:
    wire, inner = _AdapterWire(adapter, driver), adapter.driver_connection
    fence: Fence
    own: Proxy
    if driver in ("asyncpg", "psycopg"):
        fence = PostgresFence(wire)
    else:
        fence = Fence(wire) if driver == "aiosqlite" else MysqlFence(wire)
    if driver == "asyncpg":
        own = _Asyncpg(inner, lockd_fence=PostgresFence(_AsyncpgWire(inner), fence.carried))
    elif driver == "psycopg":
        own = import_module("lockd._wrapper.psycopg").wrap(inner, fence.carried)
    else:
        own = _OtherDriver(inner, lockd_fence=fence)
    wrapped = (_MysqlAdapter if isinstance(fence, MysqlFence) else _Adapter)(adapter, fence)
    vars(wrapped)["driver_connection"] = own
    return wrapped


class _AdapterWire(Wire):
    """An adapter runs in a greenlet, where it waits without suspending the fence's coroutine."""

    is_async = True

    def __init__(self, adapter: Any, driver: str) -> None:
        super().__init__(adapter)
        self._driver = driver
        self._notes: dict[Any, Any] = {}
        self.reports_failure = driver in ("psycopg", "aiosqlite")

    def driver_connection(self) -> Any:
        return self.connection.driver_connection

    def status(self) -> Status:
        inner = self.driver_connection()
        if self._driver == "aiosqlite":
            return Status.OPEN if inner.in_transaction else Status.IDLE
        if self._driver == "asyncpg":
            return status_of_asyncpg(inner)
        return status_of(inner)

    def notes(self) -> dict[Any, Any]:
        return self._notes

    def placeholder(self, position: int) -> str:
        return f"${position}" if self._driver == "asyncpg" else "%s"

    async def take_turn(self) -> None:
        self.connection.run_async(lambda _: Wire.take_turn(self))

    async def release(self, holds: list[Hold]) -> None:
        if holds:
            self.connection.run_async(lambda _: Wire.release(self, holds))


class _Adapter(dbapi.Connection):
    def __getattr__(self, name: str) -> Any:
        value = super().__getattr__(name)
        return self.driver_connection if value is self.lockd_target.driver_connection else value

    def run_async(self, function: Any) -> Any:
        return self.lockd_target.run_async(lambda _: function(self.driver_connection))


class _MysqlAdapter(_Adapter, dbapi.MysqlCalls):
    pass


def _refusing(name: str) -> Any:
    return dbapi.refusing(name, f"`{name}` on the `driver_connection` of this engine")


class _OtherDriver(Proxy):
    cursor = _refusing("cursor")
    query = _refusing("query")
    begin = _refusing("begin")
    commit = _refusing("commit")

    async def rollback(self) -> None:
        self.lockd_fence.carried.is_in_doubt = True
        await self.lockd_target.rollback()


class _AsyncpgWire(Wire):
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


class _Asyncpg(Proxy):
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
    cursor = _refusing("cursor")
    prepare = _refusing("prepare")

    def transaction(self, **options: object) -> Any:
        block = self.lockd_target.transaction(**options)
        return _AsyncpgTransaction(block, lockd_fence=self.lockd_fence, is_savepoint=False)


class _AsyncpgTransaction(Proxy):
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
