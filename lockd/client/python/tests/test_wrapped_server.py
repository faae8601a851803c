"""A small server stores the same rows with lockd as without it."""

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import httpx
import libraries
import pytest
import wrapped_libraries as wrapped
from contract import DirectRun
from fastapi import Depends, FastAPI
from libraries import ORDERS, PATIENCE
from test_contract import administrator, server  # noqa: F401

import lockd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from contract import Administrator
    from databases import Server

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

REQUESTS = 24
# Each request stores its own row, a row that it does not await, and a row of the batching log.
UNAWAITED, LOGGED = 100, 200


async def entry_point() -> AsyncIterator[None]:
    with lockd.without_locks():
        yield


class Shop:
    def __init__(self, run: DirectRun, lock: Any) -> None:
        self.run, self.app = run, FastAPI(dependencies=[Depends(entry_point)])
        self.tasks: list[asyncio.Future[None]] = []
        self.log: asyncio.Queue[int] = asyncio.Queue()
        self.writer: asyncio.Future[None] | None = None

        @self.app.post("/locked/{row}")
        async def locked(row: int) -> None:
            async with lock(row % 3):
                await self.serve(row)

        @self.app.post("/free/{row}")
        async def free(row: int) -> None:
            await self.serve(row)

    async def serve(self, row: int) -> None:
        await self.store([row])
        self.log.put_nowait(LOGGED + row)
        self.writer = self.writer or asyncio.ensure_future(self.write_log())
        self.tasks.append(asyncio.ensure_future(self.store([UNAWAITED + row])))
        # Vary how far the background write gets before the request leaves its `with` block.
        for _ in range(row // 2):
            await asyncio.sleep(0)

    async def write_log(self) -> None:
        left = REQUESTS
        while left:
            rows = [await self.log.get()]
            rows += [self.log.get_nowait() for _ in range(self.log.qsize())]
            await self.store(rows)
            left -= len(rows)

    async def store(self, rows: list[int]) -> None:
        library = self.run.library
        async with (library.statement if rows[0] % 4 else library.ordinary)() as handle:
            await library.batch(handle, self.run.table, [self.run.base + it for it in rows])

    async def take_requests(self) -> None:
        transport = httpx.ASGITransport(self.app)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
            first, *others = (f"/{'free' if it % 2 else 'locked'}/{it}" for it in range(REQUESTS))
            answers = [await http.post(first), *await asyncio.gather(*map(http.post, others))]
        assert all(it.is_success for it in answers)
        await asyncio.gather(self.writer, *self.tasks)


@pytest.mark.parametrize(
    "kind", [wrapped.PsycopgAsync, wrapped.SqlAlchemyAsyncpg, wrapped.SqlAlchemyAsyncMariaDb]
)
def test_a_server_stores_the_same_rows_with_lockd_as_without(
    client: lockd.Client, server: Server, administrator: Administrator, monkeypatch: Any, kind: Any
) -> None:
    @asynccontextmanager
    async def no_lock(_: int) -> AsyncIterator[None]:
        yield

    def stored(library: Any, lock: Any) -> list[int]:
        async def scenario() -> None:
            await Shop(run, lock).take_requests()

        run = DirectRun(library, administrator)
        library.run(scenario())
        return administrator.rows(run.table, run.base)

    monkeypatch.setattr(libraries, "POOL_SIZE", 3)
    name = f"shop/{next(ORDERS)}"
    plain = stored(kind(server.direct, is_wrapped=False), no_lock)
    fenced = stored(kind(server.port), lambda it: client.lock(f"{name}/{it}", wait=PATIENCE))
    assert fenced == plain
    assert len(plain) == 3 * REQUESTS
