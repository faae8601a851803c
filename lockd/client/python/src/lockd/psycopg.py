"""psycopg's pools, whose transactions present the tickets of their callers' locks.

    from lockd.psycopg import ConnectionPool  # in place of psycopg_pool's

A pool refuses a statement outside both a lock's block and `without_locks` with `NoLock`. With
`strict=False`, it treats all work as if it were inside `without_locks`.

The callbacks `configure`, `check` and `reset` get the bare connection, which presents no ticket.
"""

from types import GenericAlias
from typing import TYPE_CHECKING, Any

import psycopg_pool

from lockd._libraries import require_supported
from lockd._options import flag
from lockd._proxy import Proxy
from lockd._threads import require_threads_without_context
from lockd._wrapper.drivers import wrap

__all__ = ["AsyncConnectionPool", "ConnectionPool"]

require_supported("psycopg_pool")
require_threads_without_context()


if TYPE_CHECKING:
    from psycopg import AsyncConnection, Connection
    from psycopg.rows import TupleRow

    # The pools of psycopg_pool 3.1 are not generic, so only type checkers see these classes.
    class ConnectionPool[C: Connection[Any] = Connection[TupleRow]](psycopg_pool.ConnectionPool[C]):
        def __init__(
            self,
            conninfo: Any = "",
            *,
            strict: bool = True,
            connection_class: type[C] = ...,
            **options: Any,
        ) -> None: ...

    class AsyncConnectionPool[A: AsyncConnection[Any] = AsyncConnection[TupleRow]](
        psycopg_pool.AsyncConnectionPool[A]
    ):
        def __init__(
            self,
            conninfo: Any = "",
            *,
            strict: bool = True,
            connection_class: type[A] = ...,
            **options: Any,
        ) -> None: ...

else:

    class ConnectionPool(psycopg_pool.ConnectionPool):
        __class_getitem__: Any = classmethod(GenericAlias)

        def __init__(self, *arguments: Any, strict: bool = True, **options: Any) -> None:
            self._lockd_strict = flag("strict", strict)
            super().__init__(*arguments, **options)

        def getconn(self, timeout: float | None = None) -> Any:
            return wrap(super().getconn(timeout), strict=self._lockd_strict)

        def putconn(self, conn: Any) -> None:
            super().putconn(_returned(conn))

    class AsyncConnectionPool(psycopg_pool.AsyncConnectionPool):
        __class_getitem__: Any = classmethod(GenericAlias)

        def __init__(self, *arguments: Any, strict: bool = True, **options: Any) -> None:
            self._lockd_strict = flag("strict", strict)
            super().__init__(*arguments, **options)

        async def getconn(self, timeout: float | None = None) -> Any:  # noqa: ASYNC109
            return wrap(await super().getconn(timeout), strict=self._lockd_strict)

        async def putconn(self, conn: Any) -> None:
            await super().putconn(_returned(conn))


def _returned(connection: Any) -> Any:
    """Return the bare connection, and free its locks: the pool rolls its transaction back."""
    if not isinstance(connection, Proxy):
        return connection
    fence = connection.lockd_fence
    if fence.must_be_discarded():
        fence.close()
    fence.carried.abandon()
    return connection.lockd_target
