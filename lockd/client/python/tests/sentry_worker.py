"""Loses a lock in each library, and prints one line with everything that Sentry would send for it.

It runs in its own process, because Sentry's integrations cannot be removed from the libraries.
"""

import contextvars
import json
from contextlib import suppress
from typing import Any

import sentry_sdk
import wrapped_libraries as wrapped
from libraries import FENCED, unaware

import lockd


class Memory(sentry_sdk.Transport):
    sent = ""

    def capture_envelope(self, envelope: Any) -> None:
        self.sent += envelope.serialize().decode()


def main(client: lockd.Client, ports: dict[str, int], order: int) -> None:
    memory = Memory()
    sentry_sdk.init(transport=memory, traces_sample_rate=1)
    for kind in [*wrapped.ALL, *FENCED]:
        library, memory.sent = kind(ports[kind.kind]), ""
        library.run(scenario(library, client, order))
        sentry_sdk.flush()
        print(json.dumps([kind.__name__, memory.sent]))


async def scenario(library: Any, client: lockd.Client, order: int) -> None:
    async def write(lock: lockd.Lock) -> None:
        is_wrapped = isinstance(library, wrapped.Wrapped)
        for block in (
            (library.statement, library.ordinary) if is_wrapped else [lambda: library.fenced(lock)]
        ):
            try:
                with sentry_sdk.start_span(name="job"), lock.lend():
                    async with block() as handle:
                        await library.execute(handle, library.insert(order, 1))
            except lockd.LockLost:
                sentry_sdk.capture_exception()

    with unaware():
        with lockd.connect(ttl=600) as earlier:
            stale = contextvars.Context().run(earlier.lock(f"orders/{order}").acquire)
        async with library.lock(client, order) as lock:
            await write(lock)
        await write(stale)
        with suppress(lockd.LockLost):
            stale.release()
