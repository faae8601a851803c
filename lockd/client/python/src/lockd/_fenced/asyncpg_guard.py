"""Keeps the statements of a `fenced` block for asyncpg inside its transaction."""

import inspect
from functools import partial
from typing import Any

from asyncpg import cursor, prepared_stmt

from lockd._errors import InvalidArgument
from lockd._fenced.asyncpg_transaction import ENDINGS
from lockd._proxy import Proxy
from lockd._wrapper.statements import POSTGRES
lazy from lockd._fenced.asyncpg import AsyncpgBlock

_STATEMENTS = (
    cursor.Cursor,
    cursor.CursorFactory,
    cursor.CursorIterator,
    prepared_stmt.PreparedStatement,
)
# The methods of a connection that run their first argument.
_RUNNING = ("execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval")


class Guarded(Proxy):
    """Stands in for a connection. Each call that may reach the server first asks the block."""

    lockd_block: AsyncpgBlock

    def __init__(self, target: object, block: AsyncpgBlock) -> None:
        super().__init__(target, lockd_block=block)

    def __getattr__(self, name: str) -> Any:
        value = super().__getattr__(name)
        return partial(self._call, name) if callable(value) else value

    def _call(self, name: str, /, *arguments: object, **options: object) -> Any:
        result = getattr(self.lockd_target, name)(*arguments, **options)
        if inspect.iscoroutine(result):
            return self._send(result, self._text(name, arguments, options))
        return self._guarded(result)

    def _text(self, name: str, arguments: tuple[object, ...], options: dict[str, object]) -> object:
        """Return the statement that a call runs, if it is known."""
        if name not in _RUNNING:
            return None
        return arguments[0] if arguments else options.get("query", options.get("command"))

    async def _send(self, call: Any, text: object) -> Any:
        try:
            self.lockd_block.check()
            kinds = POSTGRES.kinds(text) if isinstance(text, str) else []
            if ENDINGS.intersection(kinds[:-1]):
                raise InvalidArgument(
                    "this SQL text continues after a COMMIT or ROLLBACK, where it would have no "
                    "ticket: use one `fenced` block for each transaction"
                )
            if ENDINGS.intersection(kinds):
                self.lockd_block.transaction.note_end()
            return self._guarded(await call)
        finally:
            call.close()

    def _guarded(self, result: object) -> Any:
        if not isinstance(result, _STATEMENTS):
            return result
        kind = _Factory if isinstance(result, cursor.CursorFactory) else _Statement
        return kind(result, self.lockd_block)


class _Statement(Guarded):
    """A prepared statement, a cursor, or a cursor's iterator."""

    def __aiter__(self) -> Any:
        return self._call("__aiter__")

    def __anext__(self) -> Any:
        return self._call("__anext__")

    def _text(self, name: str, *_: object) -> object:
        is_prepared = isinstance(self.lockd_target, prepared_stmt.PreparedStatement)
        return self.lockd_target.get_query() if is_prepared and name in _RUNNING else None


class _Factory(_Statement):
    def __await__(self) -> Any:
        async def open_cursor() -> object:
            return await self.lockd_target

        return self._send(open_cursor(), None).__await__()
