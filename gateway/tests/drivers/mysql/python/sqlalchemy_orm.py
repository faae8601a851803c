"""SQLAlchemy over PyMySQL: the pool, transactions, the unit of work."""

import sqlalchemy
from sqlalchemy import URL, create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bed import LOGIN, NEWER_USER, USER, report


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    v: Mapped[str]


def engine(user):
    """Each connection that the pool opens logs in under the lock."""
    return create_engine(URL.create("mysql+pymysql", username=user, **LOGIN), pool_size=1)


holder = engine(USER)
for number in range(3):
    with Session(holder) as session, session.begin():
        session.get(Order, 1).v = f"by the session {number}"
engine(NEWER_USER).connect().close()
try:
    with Session(holder) as session, session.begin():
        session.get(Order, 1).v = "late"
    raise AssertionError("a stale write")
except DBAPIError as error:
    report("SQLAlchemy with PyMySQL", sqlalchemy.__version__, error, error.orig.args[0])
