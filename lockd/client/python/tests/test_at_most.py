"""`at_most`, which gives up the lock of a holder that hangs."""

import contextlib
import math
import subprocess
import sys
from datetime import timedelta
from subprocess import PIPE
from typing import TYPE_CHECKING, Any

import pytest
import sqlalchemy
from libraries import ORDERS, PATIENCE, conninfo
from wrapped_libraries import presenting

import lockd
import lockd.testing

if TYPE_CHECKING:
    from collections.abc import Callable

    from conftest import Cell
    from databases import Server

TOO_LONG = "held for longer than `at_most` allows"

# Writes in a fenced transaction, and hangs until its input has a line. If the limit passes before
# the write, as on a loaded machine, it starts again with a longer one.
HOLDER = """
import ctypes, sys
config, database, order, hang, moment = sys.argv[1:]
if hang == "blocked hub":
    import gevent.monkey
    gevent.monkey.patch_all()
import contextlib, psycopg, lockd, lockd.psycopg

client = lockd.connect(config, ttl=600, connect_timeout=60, request_timeout=60)
pool = lockd.psycopg.ConnectionPool(database, min_size=1, open=True)
pool.wait(60)

def hang_in_transaction(lock):
    print(lock.token, flush=True)
    # Unlike `CDLL`, `PyDLL` keeps the GIL. Neither yields to gevent's hub.
    (ctypes.PyDLL if hang == "held GIL" else ctypes.CDLL)(None).getchar()

def ship(limit):
    with pool.connection() as connection:
        with contextlib.ExitStack() as block:
            lock = block.enter_context(client.lock(f"orders/{order}", at_most=limit))
            connection.execute("insert into entries values (%s)", [order])
            if moment == "after the release":
                block.close()
            hang_in_transaction(lock)
            try:
                connection.commit()
            except (lockd.LockLost, psycopg.OperationalError):
                print(f"refused: {lock.lost.reason}", flush=True)
            other.check()
            sys.exit()

with pool, client.lock(f"other/{order}") as other:
    for limit in [1, 4, 16, 64]:
        with contextlib.suppress(lockd.LockLost):
            ship(limit)
"""


@pytest.mark.parametrize(
    ("hang", "moment"),
    [
        ("held GIL", "in the block"),
        ("blocked hub", "in the block"),
        ("blocked thread", "after the release"),
    ],
)
def test_a_holder_that_hangs_in_a_fenced_transaction_is_replaced(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], hang: str, moment: str
) -> None:
    # The contract's tests have the lower keys of the table.
    database, order = conninfo(servers("postgres").port), 10**12 + next(ORDERS)
    command = [sys.executable, "-c", HOLDER, cell.config, database, str(order), hang, moment]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as holder:
        try:
            assert holder.stdout
            token = int(holder.stdout.readline())
            with client.lock(f"orders/{order}", wait=PATIENCE) as lock:
                assert lock.token > token
                with presenting(servers("postgres"), lock) as cursor:
                    # This waits for the holder's transaction, and fails if that commits.
                    cursor.execute("insert into entries values (%s)", [order])
            with pytest.raises(lockd.NotAvailable):
                client.lock(f"other/{order}", wait=0).acquire()
            output, _ = holder.communicate("\n", timeout=PATIENCE)
            assert (output, holder.returncode) == (f"refused: the lock was {TOO_LONG}\n", 0)
        finally:
            holder.kill()


def test_checks_and_a_late_release_name_the_option(client: lockd.Client) -> None:
    lock = client.lock("late", at_most=timedelta(milliseconds=50)).acquire()
    assert lock.lost.wait(PATIENCE)
    for call in (lock.check, lock.release):
        with pytest.raises(lockd.LockLost, match=TOO_LONG):
            call()


def test_a_timely_release_ends_the_limit(lockd_cell: lockd.testing.Cell) -> None:
    client = lockd_cell.client()
    # On a loaded machine, a release can be late.
    for limit in [0.25, 1, 4, 16]:
        told: list[str] = []
        with contextlib.suppress(lockd.LockLost):
            with client.lock("timely", at_most=limit) as timely:
                timely.lost.add_callback(told.append)
            break
    with client.lock("timely"), pytest.raises(lockd.TimedOut):
        lockd_cell.client().lock("timely", wait=limit).acquire()
    assert (timely.lost.reason, told) == (None, [])


@pytest.mark.parametrize("limit", [None, 600, 1e30, math.inf, timedelta.max])
def test_a_long_limit_changes_nothing(client: lockd.Client, limit: Any) -> None:
    with client.lock("long", at_most=limit) as lock:
        lock.check()


def test_a_decorator_limits_each_call_in_a_test_cell(lockd_cell: lockd.testing.Cell) -> None:
    client, successor = lockd_cell.client(), lockd_cell.client()

    @client.lock("orders/{order}", at_most=0.05)
    def ship(lock: lockd.Lock, order: int) -> None:
        with successor.lock(f"orders/{order}", wait=PATIENCE):
            assert lock.lost.is_set()

    for _ in range(2):
        with pytest.raises(lockd.LockLost, match=TOO_LONG):
            ship(42)


@pytest.mark.parametrize("kind", ["semaphore", "all_of", "any_of", "campaign"])
def test_each_kind_of_lock_takes_the_limit(lockd_cell: lockd.testing.Cell, kind: str) -> None:
    client = lockd_cell.client()
    acquisitions = {
        "semaphore": client.semaphore("a", 1, at_most=0.02),
        "all_of": client.all_of(["a", "b"], at_most=0.02),
        "any_of": client.any_of(["a", "b"], at_most=0.02),
        "campaign": client.election("a").campaign(at_most=0.02),
    }
    with pytest.raises(lockd.LockLost, match=TOO_LONG), acquisitions[kind] as lock:
        assert lock.lost.wait(PATIENCE)


def test_a_reentry_inherits_the_limit(lockd_cell: lockd.testing.Cell) -> None:
    client = lockd_cell.client()
    limited = client.lock("a", owner="me", reentries=2, at_most=0.5)
    with pytest.raises(lockd.LockLost, match=TOO_LONG), limited as outer:
        with client.lock("a", owner="me", reentries=2) as inner:
            outer.check()
            lockd_cell.client().lock("a", wait=PATIENCE).acquire().release()
            assert TOO_LONG in str(inner.lost.reason)


@pytest.mark.parametrize(("first", "second"), [(1, 600), (1, None), (None, 0.05), (600, 0.05)])
def test_a_lock_that_is_taken_again_gets_the_new_limit(
    lockd_cell: lockd.testing.Cell, first: float | None, second: float | None
) -> None:
    client, engine = lockd_cell.client(), lockd.fence(sqlalchemy.create_engine("sqlite://"))
    with engine.connect() as db:
        with client.lock("kept", at_most=first) as lock:
            db.exec_driver_sql("create table orders (id)")
            db.exec_driver_sql("insert into orders values (42)")
        again = client.lock("kept", at_most=second).acquire()
        assert again.token == lock.token
        if first == 1:
            assert not again.lost.wait(1.5)
            again.release()
        else:
            assert again.lost.wait(PATIENCE)
            for late in (again.check, again.release, client.lock("kept", at_most=600).acquire):
                with pytest.raises(lockd.LockLost, match=TOO_LONG) as caught:
                    late()
                assert caught.value.reason is lockd.Reason.HELD_TOO_LONG
    engine.dispose()


@pytest.mark.parametrize("reason", [lockd.Reason.HELD_TOO_LONG, lockd.Reason.BROKEN])
def test_each_error_of_a_loss_has_its_reason(
    lockd_cell: lockd.testing.Cell, reason: lockd.Reason
) -> None:
    engine, is_broken = lockd.fence(sqlalchemy.create_engine("sqlite://")), reason.name == "BROKEN"
    lock = lockd_cell.client().lock("job", at_most=None if is_broken else 0.02).acquire()
    if is_broken:
        lockd_cell.lose("job")
    assert lock.lost.wait(PATIENCE)
    with engine.connect() as db:
        for late in (lock.check, lambda: db.exec_driver_sql("select 1"), lock.release):
            with pytest.raises(lockd.LockLost) as caught:
                late()
            assert caught.value.reason is reason
    engine.dispose()


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"at_most": 0}, lockd.InvalidArgument, "`at_most` must be greater than zero"),
        ({"at_most": -1}, lockd.InvalidArgument, "`at_most` must be greater than zero"),
        ({"at_most": math.nan}, lockd.InvalidArgument, "`at_most` must be greater than zero"),
        ({"at_most": "1m"}, TypeError, "`at_most` takes seconds"),
        ({"at_most": True}, TypeError, "`at_most` takes seconds"),
        ({"at_most": 1, "delay_after_expiry": 1}, lockd.InvalidArgument, "do not go together"),
    ],
)
def test_an_invalid_limit_is_refused_before_any_call(
    options: Any, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        lockd.Client().lock("invalid", **options)
