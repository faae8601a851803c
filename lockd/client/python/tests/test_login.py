"""`lock.login` returns the strings of the shared vectors, whose connections a gateway fences."""

from contextlib import closing
from typing import TYPE_CHECKING

import pytest
import sqlalchemy
import wrapped_libraries as wrapped
from libraries import ORDERS, written
from orders import insert
from test_contract import CONTRACT

import lockd
import lockd.testing

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

MESSAGES = {
    "shared": "the shared lock",
    "unreadable": "cannot find the user",
    "no-user": "names no user",
    "too-long": "more than 96 bytes",
}
GROUPS = (CONTRACT / "logins.txt").read_text().split("\nlocks ")[1:]
# No single acquisition has both locks and a permit, so only the Rust client replays this group.
MIXED = "5:a.b~ü 6:workers:3 "


def acquire(client: lockd.Client, described: str) -> lockd.Lock:
    """Take the described locks in a new test cell, whose tokens count from 1."""
    locks = [[*it.split(":"), ""][:3] for it in described.split()]
    for _ in range(1, int(locks[0][0])):
        client.lock("earlier").acquire().release()
    if locks[0][2].isdigit():
        return client.semaphore(locks[0][1], 9).acquire()
    shared = [name for _, name, mode in locks if mode]
    return client.all_of([name for _, name, mode in locks if not mode], shared=shared).acquire()


@pytest.mark.parametrize("group", [it for it in GROUPS if not it.startswith(MIXED)], ids=len)
def test_each_vector_has_its_login(lockd_cell: lockd.testing.Cell, group: str) -> None:
    described, *lines = (it for it in group.split("\n") if it and not it.startswith("#"))
    lock = acquire(lockd_cell.client(), described)
    assert lines
    for given, result in zip(lines[::2], lines[1::2], strict=True):
        value, (word, _, expected) = given.partition(" ")[2], result.partition(" ")
        if word == "login":
            assert lock.login(value) == expected
            continue
        with pytest.raises(lockd.InvalidArgument, match=MESSAGES[expected]) as caught:
            lock.login(value)
        assert "s3c" not in str(caught.value)
    lock.release()


def test_a_login_makes_the_outcome_unknown(lockd_cell: lockd.testing.Cell) -> None:
    engine = lockd.fence(sqlalchemy.create_engine("sqlite://"))
    with pytest.raises(lockd.LockLost) as caught, lockd_cell.client().lock("job") as lock:
        lock.login("app")
        lockd_cell.lose("job")
        with engine.connect() as connection:
            connection.exec_driver_sql("select 1")
    engine.dispose()
    assert caught.value.outcome is lockd.Outcome.UNKNOWN


@pytest.mark.parametrize("kind", [wrapped.SqlAlchemy, wrapped.SqlAlchemyMariaDb])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_gateway_fences_the_pool_of_a_login(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], kind: type, is_wrapped: bool
) -> None:
    server, order = servers(kind.kind), next(ORDERS)
    lock = client.lock(f"orders/{order}").acquire()
    url = lock.login(kind.url.format(server.port).replace("app@", "importer@"))
    engine = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")
    with client.lock(f"job/{order}"):
        with closing((lockd.fence(engine) if is_wrapped else engine).connect()) as connection:
            connection.exec_driver_sql(insert(order, 1))
            wrapped.succeed(cell, client, server, lock.name)
            with pytest.raises((sqlalchemy.exc.DBAPIError, lockd.LockLost)):
                connection.exec_driver_sql(insert(order, 0))
    engine.dispose()
    with pytest.raises(lockd.LockLost):
        lock.release()
    assert written(server, order) == [1]
