"""The tables of the tests' shop, and fixtures that several files of tests import."""

from typing import TYPE_CHECKING

import pytest
import sqlalchemy
from libraries import ORDERS
from sqlalchemy import orm

if TYPE_CHECKING:
    from collections.abc import Callable

    from databases import Server


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = orm.mapped_column(sqlalchemy.BigInteger, primary_key=True)
    shipped = orm.mapped_column(sqlalchemy.Boolean)


@pytest.fixture
def server(servers: Callable[[str], Server]) -> Server:
    return servers("postgres")


@pytest.fixture
def order() -> int:
    return next(ORDERS)


def insert(order: int, token: int = 1) -> str:
    return f"insert into writes (id, token) values ({order}, {token})"
