"""Leader election: a lock whose holder leads, with metadata that says where it is."""

from collections.abc import AsyncIterator, Iterator
from typing import NamedTuple, Unpack

from lockd._acquisition import Acquisition, Wanted
from lockd._options import Options, check_options
from lockd._waiting import wait, wait_async
lazy from lockd._sessions import Sessions


class Leader(NamedTuple):
    """The leader of an election."""

    # The fencing token of the leader's term: higher than that of every leader before.
    token: int
    # The value that the leader publishes, such as its address.
    value: bytes
    # The version of the leader's value, which rises with each new value.
    version: int


class Election:
    def __init__(self, sessions: Sessions, name: str) -> None:
        self._sessions = sessions
        self._name = name

    def campaign(self, **options: Unpack[Options]) -> Acquisition:
        """Lead as long as the lock is held. Its `metadata` are the leader's value.

        A paused leader does not know that it was replaced, so fence its writes. A block lends the
        lock, so wrapped pools refuse its asyncio tasks once the leader has stepped down. Start a
        shared task in `without_locks`.
        """
        wanted = Wanted(lambda it, names, _: it.lock(names[0], shared=False), [self._name], [])
        return Acquisition(self._sessions, wanted._replace(lends=True), check_options(options))

    def leader(self) -> Leader | None:
        return _leader(wait(self._sessions.get().leader(self._name)))

    async def aleader(self) -> Leader | None:
        session = await self._sessions.get_async()
        return _leader(await wait_async(session.leader(self._name)))

    def observe(self) -> Iterator[Leader | None]:
        """Yield the present leader, and then changes of the leader or of its value.

        Quick changes may be skipped. In an outage nothing is yielded, so the last leader may be
        out of date.
        """
        observer = self._sessions.get().observe(self._name)
        while True:
            yield _leader(wait(observer.next()))

    async def aobserve(self) -> AsyncIterator[Leader | None]:
        session = await self._sessions.get_async()
        observer = session.observe(self._name)
        while True:
            yield _leader(await wait_async(observer.next()))


def _leader(found: tuple[int, bytes, int] | None) -> Leader | None:
    return None if found is None else Leader(*found)
