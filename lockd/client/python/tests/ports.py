"""Ports that no other test takes, even while their server is down.

As in `testing/servers/src/ports.rs`, a process claims a block with a UDP socket on its first port.
"""

import atexit
import random
import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

BLOCKS = range(10_100, 15_000, 25)


def free_port() -> int:
    """Return a port of 127.0.0.1 that is free for TCP and UDP, and never the same one twice."""
    for port in _CLAIMED:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            if _try_bind(tcp, port) and _try_bind(udp, port):
                return port
    raise OSError("the tests' ports are taken: run fewer suites at once")


def _claim_ports() -> Iterator[int]:
    for first in random.sample(BLOCKS, len(BLOCKS)):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        atexit.register(claim.close)
        if _try_bind(claim, first):
            yield from range(first + 1, first + BLOCKS.step)


def _try_bind(unbound: socket.socket, port: int) -> bool:
    try:
        unbound.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


_CLAIMED = _claim_ports()
