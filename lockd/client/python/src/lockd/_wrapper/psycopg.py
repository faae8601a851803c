"""Stand-ins for the connections and cursors of psycopg 3.

Where a public method of psycopg only calls other public methods, it runs with the stand-in as its
`self`, so that the program never gets the bare connection.
"""

from __future__ import annotations

import sys
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

from psycopg.pq import PipelineStatus

from lockd._drivers.link import run
from lockd._drivers.psycopg import PsycopgLink
from lockd._wrapper import dbapi
from lockd._wrapper.dbapi import sending_async, statement_in
from lockd._wrapper.fence import cannot_fence
from lockd._wrapper.postgres import PostgresFence
from lockd._wrapper.statements import Kind
from lockd._wrapper.wire import Wire

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from lockd._carried import Carried


def wrap(connection: Any, carried: Carried | None = None) -> Any:
    wire = _Wire(connection)
    kind = _AsyncConnection if wire.is_async else _Connection
    return kind(connection, PostgresFence(wire, carried))


class _Wire(PsycopgLink, Wire):
    reports_failure = True
    # Whether a `transaction()` block is sending its own statements.
    is_in_boundary = False

    def is_pipelining(self) -> bool:
        return bool(self.connection.pgconn.pipeline_status != PipelineStatus.OFF)


class _Cursor(dbapi.Cursor):
    @contextmanager
    def copy(self, *arguments: object, **options: object) -> Iterator[Any]:
        call = self.lockd_fence.call(statement_in(arguments, options))
        with call, self.lockd_target.copy(*arguments, **options) as copy:
            yield copy

    def stream(self, *arguments: object, **options: object) -> Iterator[Any]:
        with self.lockd_fence.call(statement_in(arguments, options)):
            yield from self.lockd_target.stream(*arguments, **options)


class _AsyncCursor(dbapi.Cursor):
    execute = sending_async("execute")
    executemany = sending_async("executemany")

    @asynccontextmanager
    async def copy(self, *arguments: object, **options: object) -> AsyncIterator[Any]:
        call = self.lockd_fence.call(statement_in(arguments, options))
        async with call, self.lockd_target.copy(*arguments, **options) as copy:
            yield copy

    async def stream(self, *arguments: object, **options: object) -> AsyncIterator[Any]:
        async with self.lockd_fence.call(statement_in(arguments, options)):
            rows = self.lockd_target.stream(*arguments, **options)
            try:
                async for row in rows:
                    yield row
            finally:
                await rows.aclose()

    def __aiter__(self) -> Any:
        return self.lockd_target.__aiter__()

    def __anext__(self) -> Any:
        return self.lockd_target.__anext__()

    async def __aenter__(self) -> Any:
        await self.lockd_target.__aenter__()
        return self

    async def __aexit__(self, *failure: object) -> Any:
        return await self.lockd_target.__aexit__(*failure)


class _Connection(dbapi.Connection):
    lockd_cursor: type[dbapi.Cursor] = _Cursor

    @property
    def connection(self) -> Any:
        return self

    def execute(self, *arguments: object, **options: object) -> Any:
        return self.__class__.execute(self, *arguments, **options)

    def transaction(self, savepoint_name: str | None = None, force_rollback: bool = False) -> Any:
        block = self.__class__.transaction(self, savepoint_name, force_rollback)
        return _Transaction(block, self.lockd_fence)

    def wait(self, *arguments: object, **options: object) -> Any:
        """Refuse the statements of a cursor that the program has constructed by itself."""
        fence = self.lockd_fence
        if not fence.wire.is_in_boundary and fence.is_needed():
            raise cannot_fence("a cursor that does not come from `connection.cursor()`")
        return self.lockd_target.wait(*arguments, **options)

    def __exit__(self, *failure: object) -> Any:
        return self.__class__.__exit__(self, *failure)


class _AsyncConnection(_Connection):
    lockd_cursor = _AsyncCursor

    commit = sending_async("commit", Kind.COMMIT)
    rollback = sending_async("rollback", Kind.ROLLBACK)
    tpc_commit = sending_async("tpc_commit", Kind.COMMIT)
    tpc_rollback = sending_async("tpc_rollback", Kind.ROLLBACK)

    async def close(self) -> None:
        try:
            await self.lockd_target.close()
        finally:
            self.lockd_fence.carried.abandon()

    async def __aenter__(self) -> Any:
        return self

    async def __aexit__(self, *failure: object) -> Any:
        return await self.__class__.__aexit__(self, *failure)


class _Transaction:
    """A `connection.transaction()` block, which is a transaction or a savepoint."""

    def __init__(self, block: Any, fence: Any) -> None:
        self._block = block
        self._fence = fence

    async def __aenter__(self) -> Any:
        if self._fence.wire.is_pipelining():
            await self._fence.wire.synchronize()
        self._is_savepoint = self._fence.is_open()
        self._entered = await self._step(Kind.SAVEPOINT if self._is_savepoint else Kind.BEGIN)
        return self._entered

    async def __aexit__(self, *failure: object) -> Any:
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
        wire, block = self._fence.wire, self._block
        async with self._fence.call(kind):
            wire.is_in_boundary = True
            try:
                if wire.is_async:
                    return await (block.__aexit__(*failure) if failure else block.__aenter__())
                return block.__exit__(*failure) if failure else block.__enter__()
            finally:
                wire.is_in_boundary = False
