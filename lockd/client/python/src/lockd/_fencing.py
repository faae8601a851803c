"""The method `fenced`, with the type that it yields for each supported library.

The arguments are described by protocols. A class of a library that is not installed would be `Any`
to a type checker, and its overload would then match every argument.
"""

from typing import TYPE_CHECKING, Any, Protocol, overload

from lockd._fenced import Fenced
lazy from lockd._hold import Hold

if TYPE_CHECKING:
    import redis
    import redis.asyncio


class _AsyncpgLoan[T](Protocol):
    async def __aenter__(self) -> T: ...


class _AsyncpgPool[T](Protocol):
    def acquire(self) -> _AsyncpgLoan[T]: ...


class _RedisPool(Protocol):
    def get_encoder(self) -> object: ...
    def release(self, connection: Any, /) -> None: ...


class _AsyncRedisPool(Protocol):
    def get_encoder(self) -> object: ...
    async def release(self, connection: Any, /) -> None: ...


class _AsyncpgConnection(Protocol):
    def get_server_pid(self) -> int: ...


class _RedisClient(Protocol):
    def get_connection_kwargs(self) -> Any: ...


class Fencing:
    """The base class of the objects that have a lock to fence work with."""

    @overload
    def fenced[T](self, database: _AsyncpgPool[T]) -> Fenced[T]: ...
    @overload
    def fenced(self, database: _AsyncRedisPool) -> Fenced[redis.asyncio.Redis]: ...
    @overload
    def fenced(self, database: _RedisPool) -> Fenced[redis.Redis]: ...
    @overload
    def fenced[T: _AsyncpgConnection | _RedisClient](self, database: T) -> Fenced[T]: ...
    def fenced(self, database: object) -> Fenced[Any]:
        """Run a `with` or `async with` block under this lock's tickets, in asyncpg or redis-py.

        Takes a pool, a connection of asyncpg or a client of redis-py, and yields the connection or
        client to use in the block. Only work on that object is fenced, and the object is unusable
        after the block. For a second lock, pass the object to an inner block.

        With asyncpg, the block is one transaction, and an inner block a savepoint. It commits at
        its end, and rolls back on an exception. Redis has no rollback, and fences only the keys
        that a guard rule names. There a block never reconnects or repeats a command.

        Raises `LockLost` if the lock is lost or the fence refuses its ticket, and `NoGateway` if
        the connection bypasses the gateway. The `outcome` of these errors says whether work has
        committed, perhaps only a read. For other libraries, use a wrapped pool or `login`.
        """
        return Fenced(self._own_hold(), database)

    def _own_hold(self) -> Hold:
        raise NotImplementedError
