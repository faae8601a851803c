"""psycopg's pools, whose transactions present the tickets of their callers' locks.

    from lockd.psycopg import ConnectionPool  # in place of psycopg_pool's

The callbacks `configure`, `check` and `reset` get the bare connection, which presents no ticket.
"""

from __future__ import annotations

from types import GenericAlias
from typing import TYPE_CHECKING, Any

import psycopg_pool

from lockd._libraries import require_supported
from lockd._proxy import Proxy
from lockd._wrapper.drivers import wrap

__all__ = ["AsyncConnectionPool", "ConnectionPool"]

require_supported("psycopg_pool")


if TYPE_CHECKING:
    # The types of these classes depend on the version of the pool.
    from psycopg_pool import AsyncConnectionPool, ConnectionPool
else:

    class ConnectionPool(psycopg_pool.ConnectionPool):
        __class_getitem__: Any = classmethod(GenericAlias)

        def getconn(self, timeout: float | None = None) -> Any:
            return wrap(super().getconn(timeout))

        def putconn(self, conn: Any) -> None:
            super().putconn(_returned(conn))

    class AsyncConnectionPool(psycopg_pool.AsyncConnectionPool):
        __class_getitem__: Any = classmethod(GenericAlias)

        async def getconn(self, timeout: float | None = None) -> Any:
            return wrap(await super().getconn(timeout))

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
