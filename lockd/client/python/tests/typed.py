"""The types that `fenced` yields. mypy checks this file, and nothing runs it."""

from typing import assert_type

import asyncpg
import redis
import redis.asyncio
import sqlalchemy

import lockd


def with_another_library(lock: lockd.Lock, engine: sqlalchemy.Engine) -> None:
    # Strict mode reports an unused `ignore`, so mypy must refuse the argument.
    lock.fenced(engine)  # type: ignore[call-overload]


async def with_asyncpg(lock: lockd.Lock, pool: asyncpg.Pool[asyncpg.Record]) -> None:
    async with lock.fenced(pool) as connection:
        assert_type(connection, "asyncpg.pool.PoolConnectionProxy[asyncpg.Record]")
        assert_type(
            lock.fenced(connection),
            lockd.Fenced["asyncpg.pool.PoolConnectionProxy[asyncpg.Record]"],
        )
    assert_type(
        lock.fenced(await asyncpg.connect()), lockd.Fenced["asyncpg.Connection[asyncpg.Record]"]
    )


def with_redis(lock: lockd.Lock) -> lockd.Fenced:
    assert_type(lock.fenced(redis.Redis()), lockd.Fenced[redis.Redis])
    assert_type(lock.fenced(redis.ConnectionPool()), lockd.Fenced[redis.Redis])
    assert_type(lock.fenced(redis.asyncio.Redis()), lockd.Fenced[redis.asyncio.Redis])
    assert_type(lock.fenced(redis.asyncio.ConnectionPool()), lockd.Fenced[redis.asyncio.Redis])
    return lock.fenced(redis.Redis())
