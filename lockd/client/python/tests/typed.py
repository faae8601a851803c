"""The types that `fenced` yields. mypy checks this file, and nothing runs it."""

from __future__ import annotations

import asyncpg
import psycopg
import psycopg2.extensions
import psycopg2.pool
import psycopg_pool
import pymysql
import redis
import redis.asyncio
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sqlalchemy_asyncio
from typing_extensions import assert_type

import lockd


def with_sqlalchemy(lock: lockd.Lock, engine: sqlalchemy.Engine) -> None:
    assert_type(lock.fenced(engine), lockd.Fenced[orm.Session])
    assert_type(lock.fenced(orm.sessionmaker(engine)), lockd.Fenced[orm.Session])
    assert_type(lock.fenced(orm.scoped_session(orm.sessionmaker())), lockd.Fenced[orm.Session])
    assert_type(lock.fenced(orm.Session(engine)), lockd.Fenced[orm.Session])
    with lock.fenced(engine.connect()) as connection:
        assert_type(connection, sqlalchemy.Connection)


async def with_async_sqlalchemy(
    lock: lockd.Acquisition, engine: sqlalchemy_asyncio.AsyncEngine
) -> None:
    factory = sqlalchemy_asyncio.async_sessionmaker(engine)
    assert_type(lock.fenced(factory), lockd.Fenced[sqlalchemy_asyncio.AsyncSession])
    assert_type(lock.fenced(engine.connect()), lockd.Fenced[sqlalchemy_asyncio.AsyncConnection])
    async with lock.fenced(engine) as session:
        assert_type(session, sqlalchemy_asyncio.AsyncSession)
        # Strict mode reports an unused `ignore`, so mypy must find the missing `await`.
        session.execute(sqlalchemy.text("select 1"))  # type: ignore[unused-coroutine]


def with_psycopg(
    lock: lockd.Lock,
    pool: psycopg_pool.ConnectionPool[psycopg.Connection[int]],
    async_pool: psycopg_pool.AsyncConnectionPool[psycopg.AsyncConnection[int]],
    old_pool: psycopg2.pool.ThreadedConnectionPool,
) -> None:
    assert_type(lock.fenced(pool), lockd.Fenced[psycopg.Connection[int]])
    assert_type(lock.fenced(pool.getconn()), lockd.Fenced[psycopg.Connection[int]])
    assert_type(lock.fenced(async_pool), lockd.Fenced[psycopg.AsyncConnection[int]])
    assert_type(lock.fenced(old_pool), lockd.Fenced[psycopg2.extensions.connection])


async def with_asyncpg(lock: lockd.Lock, pool: asyncpg.Pool[asyncpg.Record]) -> None:
    async with lock.fenced(pool) as connection:
        assert_type(connection, "asyncpg.pool.PoolConnectionProxy[asyncpg.Record]")


def with_pymysql(lock: lockd.Lock, connection: pymysql.Connection[pymysql.cursors.Cursor]) -> None:
    assert_type(lock.fenced(connection), lockd.Fenced["pymysql.Connection[pymysql.cursors.Cursor]"])


def with_redis(lock: lockd.Lock) -> lockd.Fenced:
    assert_type(lock.fenced(redis.Redis()), lockd.Fenced[redis.Redis])
    assert_type(lock.fenced(redis.ConnectionPool()), lockd.Fenced[redis.Redis])
    assert_type(lock.fenced(redis.asyncio.Redis()), lockd.Fenced[redis.asyncio.Redis])
    assert_type(lock.fenced(redis.asyncio.ConnectionPool()), lockd.Fenced[redis.asyncio.Redis])
    return lock.fenced(redis.Redis())
