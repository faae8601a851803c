"""Stand-ins for SQLAlchemy's adapters of asyncio drivers, and for the connections inside them."""

from collections.abc import Generator
from importlib import import_module
from typing import Any

from lockd._wrapper import dbapi
from lockd._wrapper.fence import Fence
from lockd._wrapper.mysql import MysqlFence
from lockd._wrapper.postgres import PostgresFence
from lockd._wrapper.stand_in import SENDING, StandIn
from lockd._wrapper.wire import Status, Wire, is_active, status_of_asyncpg, status_of_libpq
lazy from lockd._hold import Hold


def wrap(adapter: Any, driver: str) -> Any:
    wire, inner = _AdapterWire(adapter, driver), adapter.driver_connection
    fence: Fence
    if driver in ("asyncpg", "psycopg"):
        fence = PostgresFence(wire)
        own = import_module(f"lockd._wrapper.{driver}").wrap(inner, fence.carried)
    else:
        fence = Fence(wire) if driver == "aiosqlite" else MysqlFence(wire)
        own = _OtherConnection(inner, lockd_fence=fence)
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
        if self._driver == "psycopg":
            return status_of_libpq(inner.pgconn.transaction_status)
        return Status.UNREPORTED

    def is_busy(self) -> bool:
        return self._driver == "psycopg" and is_active(self.driver_connection())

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


class _OtherDriver(StandIn):
    """An object of asyncmy, aiomysql or aiosqlite, which sends no statement under a lock."""

    def lockd_refusal(self, name: str) -> str | None:
        if not (SENDING.fullmatch(name) or name in ("connect", "ping", "write_packet")):
            return None
        return f"`{name}` on this engine's `driver_connection` (use SQLAlchemy's connection)"


class _OtherConnection(_OtherDriver):
    def cursor(self, *arguments: object, **options: object) -> Any:
        return _OtherCursor(self.lockd_target.cursor(*arguments, **options), self)

    @property
    def prepare(self) -> Any:
        method = self.lockd_target.prepare

        async def prepare(*arguments: object, **options: object) -> object:
            return _OtherCursor(await method(*arguments, **options), self)

        return prepare

    async def rollback(self) -> None:
        self.lockd_fence.carried.is_in_doubt = True
        await self.lockd_target.rollback()


class _OtherCursor(_OtherDriver):
    """A cursor, a prepared statement, or the awaitable that gives a cursor."""

    def __init__(self, target: object, connection: _OtherConnection) -> None:
        super().__init__(target, connection=connection, lockd_fence=connection.lockd_fence)

    def __await__(self) -> Generator[Any, None, _OtherCursor]:
        return _OtherCursor((yield from self.lockd_target.__await__()), self.connection)

    async def __aenter__(self) -> Any:
        return _OtherCursor(await self.lockd_target.__aenter__(), self.connection)

    async def __aexit__(self, *failure: object) -> Any:
        return await self.lockd_target.__aexit__(*failure)

    def __aiter__(self) -> Any:
        return self.lockd_target.__aiter__()

    def __anext__(self) -> Any:
        return self.lockd_target.__anext__()
