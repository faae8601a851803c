"""SQLAlchemy over psycopg and over asyncpg: the pool, transactions, the unit of work."""

import asyncio

import sqlalchemy
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bed import DATABASE, HOST, NEWER, PASSWORD, PORT, PRESENT, USER, report

ADDRESS = f"{USER}:{PASSWORD}@{HOST}:{PORT}/{DATABASE}"


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    v: Mapped[str]


def write(value: str) -> None:
    with Session(engine) as session, session.begin():
        session.execute(text(PRESENT))
        session.get(Order, 1).v = value


engine = create_engine(f"postgresql+psycopg://{ADDRESS}", pool_size=1, max_overflow=0)
for number in range(3):
    write(f"by the session {number}")


async def write_async():
    engine = create_async_engine(f"postgresql+asyncpg://{ADDRESS}", pool_size=1)
    async with engine.begin() as conn:
        await conn.exec_driver_sql(PRESENT)
        await conn.execute(text("UPDATE orders SET v = :v WHERE id = 1"), {"v": "async"})
    startup = {"server_settings": {"fence.ticket": NEWER}}
    newer = create_async_engine(f"postgresql+asyncpg://{ADDRESS}", connect_args=startup)
    async with newer.connect() as conn:
        await conn.execute(text("SELECT 1"))
    try:
        async with engine.begin() as conn:
            await conn.exec_driver_sql(PRESENT)
            await conn.execute(text("UPDATE orders SET v = 'late' WHERE id = 1"))
        raise AssertionError("a stale write")
    except DBAPIError as error:
        name = "SQLAlchemy with asyncpg"
        report(name, sqlalchemy.__version__, error, error.orig.sqlstate)
    await engine.dispose()
    await newer.dispose()


asyncio.run(write_async())
try:
    write("late")
    raise AssertionError("a stale write")
except DBAPIError as error:
    report("SQLAlchemy with psycopg", sqlalchemy.__version__, error, error.orig.sqlstate)
