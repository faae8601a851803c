"""Eight workers share a pool of two connections while their locks are broken at random.

`LOCKD_POOL_WRITES` sets the number of committed writes for each library. `pytest -s` prints the
figures.
"""

import itertools
import os
import random
import re
import threading
import time
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import django.db.transaction
import libraries
import pytest
import wrapped_libraries as wrapped

import lockd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from conftest import Cell
    from databases import Server

WRITES = int(os.environ.get("LOCKD_POOL_WRITES", "40"))
WORKERS = 8
LOCKS = 3
BREAKS_MIN = 2
SECONDS_MAX = 100 + WRITES / 5

pytestmark = pytest.mark.timeout(SECONDS_MAX + 60)


class DjangoAtomicRequests(wrapped.DjangoPool):
    @contextmanager
    def request(self) -> Iterator[None]:
        with self.source(), django.db.transaction.atomic(self.alias):
            yield


class Run:
    """Each write records its token, or 0 without a lock."""

    # Each break starts a process, so a long run breaks a smaller share of its locks.
    break_chance = max(0.01, min(0.1, 10 / WRITES))

    def __init__(self, cell: Cell, server: Server, library: Any) -> None:
        self.cell, self.server, self.library = cell, server, library
        self.orders = [next(libraries.ORDERS) for _ in range(LOCKS)]
        # The highest token that has committed a write to each order.
        self.newest = dict.fromkeys(self.orders, 0)
        # Appending to a list is atomic, unlike adding to a number.
        self.events: dict[str, list[None]] = {
            name: [] for name in ("writes", "breaks", "late", "tries without lock", "without lock")
        }
        # One broken holder at a time, because it keeps a connection until it has a successor.
        self.breaking = threading.Lock()
        self.deadline = time.monotonic() + SECONDS_MAX
        self.has_failed = False

    def count(self, event: str) -> int:
        return len(self.events[event])

    def is_done(self) -> bool:
        breaks, tries = self.count("breaks"), self.count("tries without lock")
        return self.count("writes") >= WRITES and min(breaks, tries) >= BREAKS_MIN

    def is_expected(self, error: Exception, *, is_broken: bool) -> bool:
        return is_broken and isinstance(error, lockd.LockLost)

    def request(self) -> Any:
        return self.library.request()

    @asynccontextmanager
    async def protected(self, lock: lockd.Lock) -> AsyncIterator[Callable[[Any], Any]]:
        is_wrapped = isinstance(self.library, wrapped.Wrapped)
        async with self.library.ordinary() if is_wrapped else self.library.fenced(lock) as handle:
            yield lambda statement: self.library.execute(handle, statement)

    def run(self, client: lockd.Client) -> tuple[int, int]:
        """Return the number of stale writes and of writes without a lock in the database."""
        steps = [lambda: self.locked_request(client)] * WORKERS + [self.unlocked_request]
        began = time.monotonic()
        # Leave the refusals to the fence: a wrapped pool would not send a lost lock's write.
        with libraries.unaware():
            self.library.run(*map(self.repeat, steps))
        logs = [libraries.written(self.server, order) for order in self.orders]
        unlocked = sum(log.count(0) for log in logs)
        stale = sum(
            0 < token < highest
            for log in logs
            for token, highest in zip(log, itertools.accumulate(log, max), strict=True)
        )
        figures = ", ".join(f"{self.count(event)} {event}" for event in self.events)
        print(
            f"\n{type(self.library).__name__}: {figures} in {time.monotonic() - began:.1f} s; "
            f"the database has {sum(map(len, logs))} rows, {stale} stale, {unlocked} without lock"
        )
        assert sum(map(len, logs)) >= self.count("writes")
        return stale, unlocked

    async def repeat(self, step: Callable[[], Any]) -> None:
        try:
            while not self.has_failed and (self.breaking.locked() or not self.is_done()):
                assert time.monotonic() < self.deadline
                await step()
                # Some pools are unfair: a worker that returns at once would starve the others.
                await self.library.pause()
        except BaseException:
            self.has_failed = True
            raise

    async def locked_request(self, client: lockd.Client) -> None:
        order = random.choice(self.orders)
        is_broken = False
        try:
            with self.request():
                async with (
                    self.library.lock(client, order) as lock,
                    self.protected(lock) as execute,
                ):
                    write = self.library.insert(order, lock.token)
                    is_broken = self.decides_to_break()
                    await (self.write_late(lock, order, execute) if is_broken else execute(write))
            self.events["writes"].append(None)
            self.newest[order] = max(self.newest[order], lock.token)
        except Exception as error:
            if not self.is_expected(error, is_broken=is_broken):
                raise

    def decides_to_break(self) -> bool:
        if random.random() >= self.break_chance or not self.breaking.acquire(blocking=False):
            return False
        # Check for the end of the run last, so that all other workers are still there to become the
        # next holder.
        if self.is_done():
            self.breaking.release()
            return False
        return True

    async def write_late(self, lock: lockd.Lock, order: int, execute: Callable[[Any], Any]) -> None:
        """Lose the lock, pause until the next holder has committed, and then write."""
        write = self.library.insert(order, lock.token)
        try:
            # The fence has to end the session of a holder that has written already.
            if self.count("breaks") % 2:
                await execute(write)
            await self.library.call(self.cell.break_lock, lock.name, "--now")
            self.events["breaks"].append(None)
            while self.newest[order] <= lock.token and not self.has_failed:
                await self.library.pause()
        finally:
            self.breaking.release()
        await execute(write)
        self.events["late"].append(None)

    async def plain(self, statement: Any) -> None:
        await self.library.plain(statement)

    @lockd.without_locks
    async def unlocked_request(self) -> None:
        self.events["tries without lock"].append(None)
        try:
            await self.plain(self.library.insert(random.choice(self.orders), 0))
            self.events["without lock"].append(None)
        except Exception as error:
            if not is_refusal(error):
                raise


class RunUnderAnotherLock(Run):
    """The negative control: all writes present a lock that is never lost, and no other."""

    break_chance = 1

    def is_done(self) -> bool:
        return self.count("late") > 0 and self.count("without lock") > 0

    def run(self, client: lockd.Client) -> tuple[int, int]:
        with client.lock(f"orders/{next(libraries.ORDERS)}") as self.spare:
            return super().run(client)

    async def plain(self, statement: Any) -> None:
        with lockd.without_locks(), self.spare.lend():
            async with super().protected(self.spare) as execute:
                await execute(statement)

    @asynccontextmanager
    async def protected(self, _: lockd.Lock) -> AsyncIterator[Callable[[Any], Any]]:
        yield self.plain


def is_refusal(error: Exception) -> bool:
    """On a slow machine, the fence may also end a session that is in the way of a new holder."""
    return bool(re.search("ticket|terminating connection|Lost connection|was killed", str(error)))


@pytest.mark.parametrize(
    "kind", [*wrapped.ALL, wrapped.DjangoPool, DjangoAtomicRequests, *libraries.FENCED]
)
def test_no_stale_or_unlocked_write_is_admitted(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], kind: Any
) -> None:
    server = servers(kind.kind)
    run = Run(cell, server, kind(server.port))
    assert run.run(client) == (0, 0)
    # The fence has refused each late or unlocked statement, and not only its commit.
    assert (run.count("late"), run.count("without lock")) == (0, 0)


@pytest.mark.parametrize("kind", [wrapped.SqlAlchemy, wrapped.SqlAlchemyMariaDb, *libraries.FENCED])
def test_the_ticket_of_another_lock_admits_both(
    cell: Cell, client: lockd.Client, servers: Callable[[str], Server], kind: Any
) -> None:
    server = servers(kind.kind)
    stale, unlocked = RunUnderAnotherLock(cell, server, kind(server.port)).run(client)
    assert stale > 0
    assert unlocked > 0
