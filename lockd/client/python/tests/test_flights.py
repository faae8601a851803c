"""The round trips between the client and the gateway for one fenced write."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING, Any

import contract_libraries as sql
import pytest
from libraries import ORDERS, POOL_SIZE, Redis
from test_fenced_ended import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable

    from databases import Server

    import lockd

KEYWORD = re.compile(rb"BEGIN|SELECT|INSERT|COMMIT|ROLLBACK|SHOW|SAVEPOINT|SET @?\w+|RPUSH|\nFENCE")
TICKET = "SET @FENCE_TRANSACTION_TICKET"
AUTOCOMMIT = "SET AUTOCOMMIT"

# A prepared statement is sent without its text.
FLIGHTS = {
    sql.Psycopg2: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.Psycopg: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.Asyncpg: ["BEGIN", "", "INSERT", "", "COMMIT"],
    sql.SqlAlchemy: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.SqlAlchemyAsync: ["BEGIN", "", "", "", "COMMIT"],
    sql.Django: ["BEGIN", "SELECT", "INSERT", "COMMIT"],
    sql.PyMySql: [AUTOCOMMIT, TICKET, "SAVEPOINT", "INSERT", "SAVEPOINT", "COMMIT", AUTOCOMMIT],
    # The ROLLBACK is the reset by SQLAlchemy's pool.
    sql.SqlAlchemyMariaDb: [TICKET, "SAVEPOINT", "INSERT", "SAVEPOINT", "COMMIT", "ROLLBACK"],
    sql.DjangoMariaDb: [
        AUTOCOMMIT,
        TICKET,
        "SAVEPOINT",
        "INSERT",
        "SAVEPOINT",
        "COMMIT",
        AUTOCOMMIT,
    ],
    Redis: ["FENCE", "RPUSH", "FENCE"],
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
                async with library.fenced(lock) as handle:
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
