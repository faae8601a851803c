"""A proxy in front of a gateway, which counts round trips and ends sessions.

PostgreSQL may terminate a session just after it has answered a command, and a pooler may add an
error of its own to the server's. So a session ends with two fatal errors.
"""

import select
import socket
import socketserver
import struct
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
from libraries import PATIENCE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from conftest import Cell
    from databases import Server

    import lockd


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
