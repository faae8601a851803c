"""Opens the private Redis connections of `fenced`, and keeps them between blocks.

They have the settings of the program's pool, but never enter it. So no other code can get a ticket,
and the gateway sees only fenced work on them, which makes the next presentation cheap.
"""

import asyncio
import inspect
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, ref

import redis

from lockd._coroutines import result_of
from lockd._refusals import no_gateway

# The number of idle connections that are kept for each of the program's pools.
IDLE_MAX = 16

# The prefixes of the settings with which a connection repeats commands, or reconnects by itself.
_RECONNECTING = ("retry", "health_check", "maint", "oss_cluster_maint")

_OF_POOLS: WeakKeyDictionary[object, Connections] = WeakKeyDictionary()


class Connections:
    """The idle connections for one pool, process and event loop. None of them has a ticket."""

    def __init__(self, pool: object, owner: object) -> None:
        self._pool: Any = ref(pool)
        self.owner = owner
        self._idle: list[Any] = []
        self.closer = _closing(self._idle)

    @classmethod
    async def of(cls, pool: object, *, is_async: bool) -> Connections:
        owner = os.getpid(), asyncio.get_running_loop() if is_async else None
        found = _OF_POOLS.get(pool)
        if found is None or found.owner != owner:
            found = _OF_POOLS[pool] = cls(pool, owner)
            if is_async:
                await found.closer.__anext__()
        return found

    async def take(self, tickets: str) -> Any:
        """Return a connection on which a gateway has accepted the tickets, if there are any."""
        # An idle connection may have been closed, or lead to a gateway that has stopped serving.
        with suppress(IndexError, redis.RedisError):
            if tickets:
                return await _prepare(self._idle.pop(), tickets)
        pool = self._pool()
        settings = pool.connection_kwargs.items()
        kept = {name: it for name, it in settings if not name.startswith(_RECONNECTING)}
        return await _prepare(pool.connection_class(**kept), tickets)

    async def keep(self, connection: Any) -> None:
        """Clear a connection's tickets and keep it, or else close it."""
        is_kept = False
        try:
            with suppress(redis.RedisError):
                await _present(connection, "")
                is_kept = len(self._idle) < IDLE_MAX
        finally:
            if is_kept:
                self._idle.append(connection)
            else:
                await disconnect(connection)


async def disconnect(connection: Any) -> None:
    if inspect.iscoroutinefunction(connection.disconnect):
        await connection.disconnect(nowait=True)
    else:
        connection.disconnect()


async def _prepare(connection: Any, tickets: str) -> Any:
    try:
        # Only `connect` asks the Sentinels for the address.
        await result_of(connection.connect())
        if tickets:
            await _present(connection, tickets)
    except BaseException:
        await disconnect(connection)
        raise
    return connection


async def _present(connection: Any, tickets: str) -> None:
    try:
        await result_of(connection.send_command("FENCE", "TICKET", *tickets.split()))
        await result_of(connection.read_response())
    except redis.ResponseError as error:
        if "unknown command" in str(error):
            raise no_gateway("Redis") from None
        raise


async def _closing(idle: list[Any]) -> AsyncIterator[None]:
    """Close asyncio's connections when their pool is collected, or their event loop shuts down.

    In both cases the loop finalizes this generator. A synchronous connection closes by itself.
    """
    try:
        yield
    finally:
        while idle:
            await disconnect(idle.pop())
