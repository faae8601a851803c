"""The round trips between the client and the gateway for one fenced write."""

import re
import threading
from typing import TYPE_CHECKING, Any

import pytest
import wrapped_libraries as sql
from libraries import FENCED, ORDERS, POOL_SIZE, Asyncpg, Redis, RedisAsync
from relay import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable

    from databases import Server

    import lockd

KEYWORD = re.compile(rb"BEGIN|SELECT|INSERT|COMMIT\b|ROLLBACK|SHOW|SET @?\w+|RPUSH|\nFENCE")
TICKET = "SET @FENCE_TRANSACTION_TICKET"
AUTOCOMMIT = "SET AUTOCOMMIT"

# A prepared statement is sent without its text.
FLIGHTS = {
    sql.Psycopg: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.SqlAlchemy: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.SqlAlchemyPsycopg2: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.SqlAlchemyAsyncpg: ["BEGIN", "", "", "COMMIT"],
    sql.Django: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    # The ROLLBACK is the reset by SQLAlchemy's pool.
    sql.SqlAlchemyMariaDb: [TICKET, "INSERT", "COMMIT", "ROLLBACK"],
    sql.DjangoMariaDb: [AUTOCOMMIT, TICKET, "INSERT", "COMMIT", AUTOCOMMIT],
    Asyncpg: ["BEGIN", "", "", "INSERT", "", "COMMIT"],
    Redis: ["FENCE", "RPUSH", "FENCE"],
    RedisAsync: ["FENCE", "RPUSH", "FENCE"],
}


@pytest.mark.parametrize("kind", FLIGHTS)
def test_a_write_takes_the_documented_round_trips(
    client: lockd.Client, servers: Callable[[str], Server], kind: Any
) -> None:
    async def scenario() -> None:
        if kind is sql.Psycopg:
            library.pool.wait()
        async with library.lock(client, order) as lock:
            for _ in range(POOL_SIZE + 1):
                first = len(proxy.flights)
                async with library.fenced(lock) if kind in FENCED else library.ordinary() as handle:
                    await library.execute(handle, library.insert(order, 1))
        sent = [re.sub(rb"lk1\.[\w.-]+", b"", it).upper() for it in proxy.flights[first:]]
        flights = [b" ".join(KEYWORD.findall(it)).decode().strip() for it in sent]
        assert flights == FLIGHTS[kind]

    with Proxy(servers(kind.kind)) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        library, order = kind(proxy.port), next(ORDERS)
        try:
            library.run(scenario())
        finally:
            proxy.shutdown()
