"""`LockLost` is raised even if a lost lock's database session ends with two fatal errors.

PostgreSQL may terminate a session just after it has answered a command, and a pooler or a gateway
of an earlier release may add an error of its own to the server's.
"""

from __future__ import annotations

import select
import socket
import socketserver
import struct
import threading
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import libraries
import psycopg
import pytest
from libraries import ORDERS, PATIENCE, conninfo, written
from test_fenced import POSTGRES
from test_fenced_errors import enclosing_transaction

import lockd

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from conftest import Cell
    from databases import Server


def fatal(sqlstate: str) -> bytes:
    fields = f"SFATAL\0VFATAL\0C{sqlstate}\0Mthe session has ended\0\0".encode()
    return b"E" + struct.pack("!I", len(fields) + 4) + fields


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a gateway, and can end a connection with two fatal errors."""

    daemon_threads = True

    def __init__(self, server: Server) -> None:
        super().__init__(("127.0.0.1", 0), Relay)
        self.upstream = server
        self.port = self.server_address[1]
        self.ending: tuple[bytes, Callable[[], None]] | None = None
        # The clients' requests, of which those without an answer between them are one element.
        self.flights: list[bytes] = []

    def end_at(self, word: str, first: Callable[[], None] = lambda: None) -> None:
        """At the next request that contains `word`, call `first` and end the session."""
        self.ending = word.encode(), first


class Relay(socketserver.BaseRequestHandler):
    server: Proxy

    def handle(self) -> None:
        client, address = self.request, ("127.0.0.1", self.server.upstream.port)
        previous = None
        with suppress(ConnectionError), socket.create_connection(address) as gateway:
            while True:
                source = select.select([client, gateway], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                if source is client:
                    flights = self.server.flights
                    flights.append(flights.pop() + data if previous is client else data)
                previous, ending = source, self.server.ending
                if source is client and ending and ending[0] in data.upper():
                    self.server.ending = None
                    ending[1]()
                    client.sendall(fatal("57P01") + fatal("08006"))
                    return
                (gateway if source is client else client).sendall(data)


@pytest.fixture
def proxy(servers: Callable[[str], Server]) -> Iterator[Proxy]:
    with Proxy(servers("postgres")) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        yield proxy
        proxy.shutdown()
    assert proxy.ending is None, "the session was not ended"


def breaking(cell: Cell, lock: lockd.Lock) -> Callable[[], None]:
    def lose() -> None:
        cell.break_lock(lock.name, "--now")
        assert lock.lost.wait(PATIENCE)

    return lose


@pytest.mark.parametrize("word", ["FENCE.TICKET", "INSERT", "COMMIT"])
@pytest.mark.parametrize("kind", POSTGRES)
def test_two_errors_for_a_statement_raise_lock_lost(
    cell: Cell, client: lockd.Client, proxy: Proxy, kind: Any, word: str
) -> None:
    library, order = kind(proxy.port), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost, match="the fence has ended the session"):
            async with library.lock(client, order) as lock:
                proxy.end_at(word, breaking(cell, lock))
                async with library.fenced(lock) as handle:
                    await library.execute(handle, library.insert(order, 1))

    library.run(scenario())
    assert written(proxy.upstream, order) == []


@pytest.mark.parametrize("kind", POSTGRES)
def test_two_errors_for_a_rollback_keep_the_blocks_exception(
    client: lockd.Client, proxy: Proxy, kind: Any
) -> None:
    library, order = kind(proxy.port), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(KeyError):
            async with library.lock(client, order) as lock, library.fenced(lock) as handle:
                await library.execute(handle, library.insert(order, 1))
                proxy.end_at("ROLLBACK")
                raise KeyError

    library.run(scenario())
    assert written(proxy.upstream, order) == []


@pytest.mark.parametrize("word", ["COMMIT", "ROLLBACK"])
@pytest.mark.parametrize(
    "kind",
    [
        libraries.SqlAlchemy,
        libraries.SqlAlchemySession,
        libraries.SqlAlchemyAsync,
        libraries.DjangoAtomicRequests,
    ],
)
def test_two_errors_for_the_enclosing_transaction_raise_lock_lost(
    cell: Cell, client: lockd.Client, proxy: Proxy, kind: Any, word: str
) -> None:
    library, order = kind(proxy.port), next(ORDERS)

    async def scenario() -> None:
        with pytest.raises(lockd.LockLost):
            async with enclosing_transaction(library) as outer:
                async with library.lock(client, order) as lock, library.fenced(lock, outer):
                    await library.execute(outer, library.insert(order, 1))
                if word == "COMMIT":
                    proxy.end_at(word, breaking(cell, lock))
                else:
                    await library.call(breaking(cell, lock))
                    proxy.end_at(word)

    library.run(scenario())
    assert written(proxy.upstream, order) == []


def test_two_errors_after_show_raise_lock_lost(
    cell: Cell, client: lockd.Client, proxy: Proxy
) -> None:
    with closing(psycopg.connect(conninfo(proxy.port))) as connection:
        with pytest.raises(lockd.LockLost), client.lock(f"orders/{next(ORDERS)}") as lock:
            lock.show(connection)
            connection.execute("select 1")
            proxy.end_at("COMMIT", breaking(cell, lock))
            connection.commit()


def test_two_errors_under_a_held_lock_are_not_a_loss(client: lockd.Client, proxy: Proxy) -> None:
    with closing(psycopg.connect(conninfo(proxy.port))) as connection:
        with client.lock(f"orders/{next(ORDERS)}") as lock:
            with pytest.raises(psycopg.Error), lock.fenced(connection):
                proxy.end_at("COMMIT")
