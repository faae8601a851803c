"""asyncpg: its pool, which resets connections between uses, prepared statements, COPY, timeouts."""

import asyncio

import asyncpg

from bed import NEWER, PRESENT, TICKET, report


async def main():
    settings = {"fence.ticket": TICKET}
    pool = await asyncpg.create_pool(min_size=1, max_size=1, server_settings=settings)
    async with pool.acquire() as conn:
        async with conn.transaction():
            await conn.execute("UPDATE orders SET v = $1 WHERE id = 1", "by asyncpg")
        statement = await conn.prepare("SELECT $1::int + 1")
        assert [await statement.fetchval(number) for number in range(5)] == [1, 2, 3, 4, 5]
        rows = [(number, "copied") for number in range(3000, 3100)]
        await conn.copy_records_to_table("orders", records=rows, columns=["id", "v"])
        heard = asyncio.get_running_loop().create_future()
        await conn.add_listener("news", lambda *said: heard.set_result(said[-1]))
        await conn.execute("NOTIFY news, 'hello'")
        assert await asyncio.wait_for(heard, 10) == "hello"
        try:
            await conn.fetch("SELECT pg_sleep(60)", timeout=0.2)
            raise AssertionError("no timeout")
        except TimeoutError:
            pass
    async with pool.acquire() as conn:
        # The pool has sent RESET ALL, which leaves a start-up ticket in place.
        await conn.execute("UPDATE orders SET v = 'borrowed' WHERE id = 1")
    await pool.close()

    conn = await asyncpg.connect()
    newer = await asyncpg.connect(server_settings={"fence.ticket": NEWER})
    try:
        async with conn.transaction():
            await conn.execute(PRESENT)
            await conn.execute("UPDATE orders SET v = 'late' WHERE id = 1")
        raise AssertionError("a stale write")
    except asyncpg.PostgresError as error:
        report("asyncpg", asyncpg.__version__, error, error.sqlstate)
    await newer.close()
    await conn.close()


asyncio.run(main())
