"""A session's instances do not hide the writes of a lock's previous holder."""

import asyncio
from contextlib import closing
from sqlite3 import connect
from typing import TYPE_CHECKING, Any

import pytest
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from test_wrapped_context import client

import lockd

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from pathlib import Path

pytestmark = [pytest.mark.usefixtures("lockd_cell"), pytest.mark.lowest_versions]


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    balance: orm.Mapped[int] = orm.mapped_column(default=0)


class Account(Base):
    __tablename__ = "account"
    name: orm.Mapped[str] = orm.mapped_column(default="")
    doubled: orm.Mapped[int] = orm.query_expression()
    cards: orm.Mapped[list[Card]] = orm.relationship(cascade="all")


class Card(Base):
    __tablename__ = "card"
    account = orm.mapped_column(sqlalchemy.ForeignKey(Account.id))


class Versioned(Base):
    __tablename__ = "versioned"
    version = orm.mapped_column(sqlalchemy.Integer)
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    plain = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/bank", poolclass=sqlalchemy.NullPool)
    Base.metadata.create_all(plain)
    with orm.Session(plain) as session, session.begin():
        session.add_all([Account(id=1, cards=[Card(id=1)]), Versioned(id=1)])
    with lockd.without_locks():
        yield tmp_path / "bank"


def other_holder(file: Path, statement: str) -> list[Any]:
    with closing(connect(file, autocommit=True)) as db:
        return db.execute(statement).fetchall()


def session_of(file: Path, *, is_wrapped: bool = True) -> orm.Session:
    engine = sqlalchemy.create_engine(f"sqlite:///{file}", poolclass=sqlalchemy.NullPool)
    return orm.Session(lockd.fence(engine) if is_wrapped else engine, expire_on_commit=False)


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_holder_sees_the_previous_deposit(file: Path, has_committed: bool) -> None:
    with session_of(file) as session, session_of(file) as later:
        account = session.get_one(Account, 1)
        if has_committed:
            session.commit()
        later.get_one(Card, 1)
        other_holder(file, "update account set balance = 100")
        with client.lock("account"):
            account.balance += 1
            session.commit()
    assert other_holder(file, "select balance from account") == [(101,)]


def test_a_lock_drops_no_pending_change(file: Path) -> None:
    with session_of(file) as session:
        account = session.get_one(Account, 1)
        account.cards[0].balance, account.name = 5, "new"
        with client.lock("account"):
            session.commit()
    both = "select name, card.balance from account, card"
    assert other_holder(file, both) == [("new", 5)]


def test_a_lock_keeps_the_value_of_a_query_expression(file: Path) -> None:
    with session_of(file) as session:
        option = orm.with_expression(Account.doubled, Account.id * 2)
        account = session.scalars(sqlalchemy.select(Account).options(option)).one()
        with client.lock("account"):
            assert account.doubled == 2


def test_a_failed_expiry_releases_the_lock(file: Path) -> None:
    def fail(*_: object) -> None:
        raise KeyError

    with session_of(file) as session:
        card = session.get_one(Card, 1)
        sqlalchemy.event.listen(Card, "expire", fail)
        try:
            with pytest.raises(KeyError), client.lock("card"):
                pass
        finally:
            sqlalchemy.event.remove(Card, "expire", fail)
        with client.lock("card", wait=30):
            assert card.balance == 0


def test_versioned_instances_and_plain_engines_are_left_alone(file: Path) -> None:
    with session_of(file) as session, session_of(file, is_wrapped=False) as plain:
        versioned, account = session.get_one(Versioned, 1), plain.get_one(Account, 1)
        other_holder(file, "update versioned set version = 2")
        with client.lock("account"):
            assert not sqlalchemy.inspect(account).expired_attributes
            versioned.balance += 1
            with pytest.raises(orm.exc.StaleDataError):
                session.commit()


def run_async(file: Path, work: Callable[[AsyncSession], Awaitable[None]]) -> None:
    async def main() -> None:
        engine = lockd.fence(create_async_engine(f"sqlite+aiosqlite:///{file}"))
        try:
            async with AsyncSession(engine) as session:
                await work(session)
        finally:
            await engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize("way", ["nothing", "select", "same value", "refresh", "late load"])
def test_an_async_session_flushes_only_what_is_as_new_as_its_lock(file: Path, way: str) -> None:
    async def deposit(session: AsyncSession) -> None:
        card = await session.get_one(Card, 1)
        early = None if way == "late load" else await session.get_one(Account, 1)
        other_holder(file, "update account set balance = 100")
        async with client.lock("account"):
            if way == "select":
                await session.scalars(sqlalchemy.select(Account))
            if way == "refresh":
                await session.refresh(early)
            amount = card.balance + (way != "same value")
            (early or await session.get_one(Account, 1)).balance += amount
            session.add(Card(id=2))
            await session.commit()

    if is_current := way in ("refresh", "late load"):
        run_async(file, deposit)
    else:
        with pytest.raises(lockd.InvalidArgument, match="refresh"):
            run_async(file, deposit)
    assert other_holder(file, "select balance from account") == [(100 + is_current,)]


def test_an_async_session_changes_each_row_under_its_own_lock(file: Path) -> None:
    async def deposit(session: AsyncSession) -> None:
        for kind in (Account, Card, Account):
            async with client.lock(kind.__tablename__):
                (await session.get_one(kind, 1)).balance += 1
        await session.commit()

    run_async(file, deposit)
    assert other_holder(file, "select account.balance, card.balance from account, card") == [(2, 1)]
