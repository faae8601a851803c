"""Stand-ins for the connections and cursors of psycopg 3.

psycopg has no hook for a cursor that the program constructs by itself. So under a lock, a
connection's stand-in refuses each method of psycopg that it neither fences nor knows to be
harmless. `pgconn` stays bare, because psycopg's C code reads that attribute and rejects a proxy.
"""

import logging
import re
import selectors
import sys
import time
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

from psycopg import (
    AsyncConnection,
    AsyncCursor,
    BaseConnection,
    Connection,
    Cursor,
    OperationalError,
    Rollback,
)
from psycopg.pq import ExecStatus, PipelineStatus
from psycopg.rows import tuple_row

from lockd._carried import Carried
from lockd._coroutines import result_of, run
from lockd._errors import DefiniteError
from lockd._proxy import Proxy, unwrapped
from lockd._wrapper import dbapi
from lockd._wrapper.postgres import PostgresFence
from lockd._wrapper.stand_in import sending_async, statement_in
from lockd._wrapper.statements import Kind
from lockd._wrapper.wire import Status, Wire, is_active, status_of_libpq

# How long an interruption waits for the answer in flight, before the connection is given up.
ANSWER_SECONDS_MAX = 1.0
_COPYING = (ExecStatus.COPY_IN, ExecStatus.COPY_OUT, ExecStatus.COPY_BOTH)

# The documented methods of a connection that send none of the program's statements.
_HARMLESS = re.compile(
    "(add|remove)_noti(ce|fy)_handler|set_(autocommit|deferrable|isolation_level|read_only)"
    "|cancel|cancel_safe|connect|fileno|notifies|pipeline|tpc_(begin|prepare|recover)|xid"
)


def wrap(connection: Any, carried: Carried | None = None) -> Any:
    wire = _Wire(connection)
    # Each checkout from a pool gets a new stand-in, but a cursor may still use an earlier one.
    carried = carried or wire.notes().get(Carried)
    if carried is None:
        carried = wire.notes()[Carried] = Carried()
        weakref.finalize(connection, carried.abandon).atexit = False
    kind = _AsyncConnection if wire.is_async else _Connection
    return kind(connection, PostgresFence(wire, carried))


class _Wire(Wire):
    """A connection for threads or for asyncio."""

    reports_failure = True

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.is_async = isinstance(connection, AsyncConnection)

    def status(self) -> Status:
        return status_of_libpq(self.connection.pgconn.transaction_status)

    async def execute(self, statement: str, *parameters: str) -> Any:
        self._check_not_streaming()
        # The connection's own factories may trace, or use other placeholders and row types.
        kind: Any = AsyncCursor if self.is_async else Cursor
        cursor = kind(unwrapped(self.connection), row_factory=tuple_row)
        await result_of(cursor.execute(statement, parameters or None, prepare=False))
        await self.synchronize()
        return (await result_of(cursor.fetchone()))[0] if cursor.description else None

    async def synchronize(self) -> None:
        self._check_not_streaming()
        if self.connection.closed or not self.is_pipelining():
            return
        # The end of a nested pipeline waits for all answers.
        if self.is_async:
            async with self.connection.pipeline():
                return
        with self.connection.pipeline():
            return

    async def rollback(self) -> None:
        self._check_not_streaming()
        await result_of(self.connection.rollback())

    def is_pipelining(self) -> bool:
        return bool(self.connection.pgconn.pipeline_status != PipelineStatus.OFF)

    def is_busy(self) -> bool:
        return is_active(self.connection)

    def skip_answer(self) -> None:
        # psycopg finishes a cancelled task's statement itself. A cancel request is no help here,
        # because it could hit a later statement.
        if self.is_async or not self.is_busy() or self.is_pipelining():
            return
        pgconn, deadline = self.connection.pgconn, time.monotonic() + ANSWER_SECONDS_MAX
        with suppress(OperationalError), selectors.DefaultSelector() as readable:
            readable.register(pgconn.socket, selectors.EVENT_READ)
            while (left := deadline - time.monotonic()) > 0:
                pgconn.flush()
                pgconn.consume_input()
                if pgconn.is_busy():
                    readable.select(left)
                elif (result := pgconn.get_result()) is None or result.status in _COPYING:
                    return

    def close(self) -> None:
        _DISCARDED.add(self.connection)
        # `close()` may return a pooled connection to its pool instead.
        self.connection.pgconn.finish()

    def _check_not_streaming(self) -> None:
        """Refuse a statement that would wait for ever, behind an unfinished `stream()`."""
        if not (self.connection.closed or self.is_pipelining()) and self.is_busy():
            raise DefiniteError(
                "lockd cannot use the connection while a statement is running on it: finish or "
                "close `stream()` and `copy()` first"
            )


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Drop the pool's warning that a connection came back closed, if lockd has closed it."""
    connections = (it for it in record.args or () if isinstance(it, BaseConnection))
    return not any(it in _DISCARDED for it in connections)


_DISCARDED: weakref.WeakSet[object] = weakref.WeakSet()
logging.getLogger("psycopg.pool").addFilter(_is_unexpected)


class _Cursor(dbapi.Cursor):
    @contextmanager
    def copy(self, *arguments: object, **options: object) -> Iterator[Any]:
        def copying() -> Iterator[Any]:
            with self.lockd_driver.copy(*arguments, **options) as copy:
                yield copy

        yield from self.lockd_fence.call(statement_in(arguments, options)).run_generator(copying)

    def stream(self, *arguments: object, **options: object) -> Iterator[Any]:
        call = self.lockd_fence.call(statement_in(arguments, options), is_stream=True)
        yield from call.run_generator(lambda: self.lockd_driver.stream(*arguments, **options))

    def results(self) -> Iterator[Any]:
        return (self for _ in self.lockd_driver.results())

    def set_result(self, index: int) -> Any:
        self.lockd_driver.set_result(index)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _AsyncCursor(dbapi.Cursor):
    execute = sending_async("execute")
    executemany = sending_async("executemany")

    @asynccontextmanager
    async def copy(self, *arguments: object, **options: object) -> AsyncIterator[Any]:
        call = self.lockd_fence.call(statement_in(arguments, options))
        async with call, self.lockd_driver.copy(*arguments, **options) as copy:
            yield copy

    async def stream(self, *arguments: object, **options: object) -> AsyncIterator[Any]:
        async with self.lockd_fence.call(statement_in(arguments, options), is_stream=True):
            rows = self.lockd_driver.stream(*arguments, **options)
            try:
                async for row in rows:
                    yield row
            finally:
                await rows.aclose()

    def results(self) -> AsyncIterator[Any]:
        return (self async for _ in self.lockd_driver.results())

    async def set_result(self, index: int) -> Any:
        await self.lockd_driver.set_result(index)
        return self

    def __aiter__(self) -> Any:
        return self.lockd_driver.__aiter__()

    def __anext__(self) -> Any:
        return self.lockd_driver.__anext__()

    async def __aenter__(self) -> Any:
        await self.lockd_driver.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _Connection(dbapi.Connection):
    lockd_cursor: type[dbapi.Cursor] = _Cursor

    @property
    def connection(self) -> Any:
        return self

    # psycopg's own `execute` and `__exit__` are fenced when `self` is this proxy, because they
    # send SQL only by calling `cursor`, `commit` and `rollback`.
    execute: Any = Connection.execute
    __exit__: Any = Connection.__exit__

    def transaction(self, *arguments: object, **options: object) -> Any:
        return _Transaction(self.lockd_driver.transaction(*arguments, **options), self)

    def lockd_refusal(self, name: str) -> str | None:
        if _HARMLESS.fullmatch(name):
            return None
        return (
            "a cursor that does not come from `connection.cursor()`, as in `TypeInfo.fetch` (call "
            "that when the pool connects), or a subclass's call that names its base (use `super()`)"
        )


class _AsyncConnection(_Connection):
    lockd_cursor = _AsyncCursor

    commit = sending_async("commit", Kind.COMMIT)
    rollback = sending_async("rollback", Kind.ROLLBACK)
    tpc_commit = sending_async("tpc_commit", Kind.COMMIT)
    tpc_rollback = sending_async("tpc_rollback", Kind.ROLLBACK)

    execute: Any = AsyncConnection.execute
    __aexit__: Any = AsyncConnection.__aexit__

    async def close(self) -> None:
        try:
            await self.lockd_driver.close()
        finally:
            self.lockd_fence.carried.abandon()

    async def __aenter__(self) -> Any:
        return self


class _Transaction:
    """A `connection.transaction()` block, which is a transaction or a savepoint."""

    def __init__(self, block: Any, connection: Any) -> None:
        self._block = block
        self._connection = connection
        self._fence = connection.lockd_fence

    async def __aenter__(self) -> Any:
        if self._fence.wire.is_pipelining():
            await self._fence.wire.synchronize()
        self._is_savepoint = self._fence.is_open()
        entered = await self._step(Kind.SAVEPOINT if self._is_savepoint else Kind.BEGIN)
        self._entered: Any = Proxy(entered, connection=self._connection)
        return self._entered

    async def __aexit__(self, *failure: object) -> Any:
        if isinstance(failure[1], Rollback) and failure[1].transaction is self._entered:
            # psycopg recognizes its transaction by identity.
            failure = (Rollback, Rollback(unwrapped(self._entered)), failure[2])
        fails = failure[0] is not None or self._entered.force_rollback
        if self._is_savepoint:
            return await self._step(Kind.MAY_DROP_TICKETS if fails else Kind.SETTING, *failure)
        try:
            if not fails:
                self._fence.carried.check_commit()
        except Exception:
            # psycopg must end its block itself.
            await self._step(Kind.ROLLBACK, *sys.exc_info())
            raise
        return await self._step(Kind.ROLLBACK if fails else Kind.COMMIT, *failure)

    def __enter__(self) -> Any:
        return run(self.__aenter__())

    def __exit__(self, *failure: object) -> Any:
        return run(self.__aexit__(*failure))

    async def _step(self, kind: Kind, *failure: object) -> Any:
        """Enter psycopg's block, or leave it with the three arguments of `__exit__`."""
        call, block = self._fence.call(kind), self._block
        if self._fence.wire.is_async:
            return await call.run_async(
                lambda: block.__aexit__(*failure) if failure else block.__aenter__()
            )
        return call.run(lambda: block.__exit__(*failure) if failure else block.__enter__())
