"""The method `fenced`, with the type that it yields for each supported library.

The arguments are described by protocols. A class of a library that is not installed would be `Any`
to a type checker, and its overload would then match every argument.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar, overload

from lockd._fenced import Fenced

if TYPE_CHECKING:
    from collections.abc import Callable

    import redis
    import redis.asyncio
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    from lockd._hold import Hold

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class _Engine(Protocol):
    def raw_connection(self) -> object: ...
    def dispose(self) -> None: ...


class _AsyncEngine(Protocol):
    def raw_connection(self) -> object: ...
    async def dispose(self) -> None: ...


class _PsycopgPool(Protocol[T_co]):
    def getconn(self) -> T_co: ...


class _AsyncPsycopgPool(Protocol[T_co]):
    async def getconn(self) -> T_co: ...


class _AsyncpgLoan(Protocol[T_co]):
    async def __aenter__(self) -> T_co: ...


class _AsyncpgPool(Protocol[T_co]):
    def acquire(self) -> _AsyncpgLoan[T_co]: ...


class _RedisPool(Protocol):
    def get_encoder(self) -> object: ...
    def release(self, connection: Any, /) -> None: ...


class _AsyncRedisPool(Protocol):
    def get_encoder(self) -> object: ...
    async def release(self, connection: Any, /) -> None: ...


class Fencing:
    """The base class of the objects that have a lock to fence work with."""

    @overload
    def fenced(self, database: _AsyncEngine) -> Fenced[AsyncSession]: ...
    @overload
    def fenced(self, database: _Engine) -> Fenced[Session]: ...
    @overload
    def fenced(self, database: _AsyncPsycopgPool[T]) -> Fenced[T]: ...
    @overload
    def fenced(self, database: _PsycopgPool[T]) -> Fenced[T]: ...
    @overload
    def fenced(self, database: _AsyncpgPool[T]) -> Fenced[T]: ...
    @overload
    def fenced(self, database: _AsyncRedisPool) -> Fenced[redis.asyncio.Redis]: ...
    @overload
    def fenced(self, database: _RedisPool) -> Fenced[redis.Redis]: ...
    @overload
    def fenced(self, database: Callable[[], T]) -> Fenced[T]: ...
    @overload
    def fenced(self, database: T) -> Fenced[T]: ...
    def fenced(self, database: object) -> Fenced[Any]:
        """Run a `with` or `async with` block as one transaction under this lock's tickets.

        Takes a pool or a connection of SQLAlchemy, Django, psycopg, psycopg2, asyncpg, PyMySQL or
        redis-py, and yields the session, connection or client to use in the block. Commits at the
        end of the block, and rolls back on an exception. Raises `LockLost` if the lock is lost or
        the fence refuses its ticket, and `NoGateway` if the connection bypasses the gateway. The
        `outcome` of these errors says whether a transaction has committed, perhaps only a read.

        Only work on the yielded object is fenced. Redis has no rollback, and fences only the keys
        that a guard rule names.

        The block joins an enclosing `atomic` or `Session.begin()`. An inner block becomes a
        savepoint, so the inner blocks of concurrent tasks must not overlap. Set the isolation level
        on the engine or connection, or call `session.connection(execution_options=..)` beforehand.
        """
        return Fenced(self._own_hold(), database)

    def _own_hold(self) -> Hold:
        raise NotImplementedError
