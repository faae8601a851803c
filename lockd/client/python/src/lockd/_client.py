"""The client, and the kinds of locks that it offers."""

import os
from collections.abc import Iterable
from typing import Self, Unpack

from lockd import _lockd
from lockd._acquisition import Acquisition, Wanted
from lockd._election import Election
from lockd._errors import InvalidArgument
from lockd._hold import release_kept_for_tests
from lockd._options import Options, Settings, check_options, check_settings, count
from lockd._sessions import Sessions
from lockd._waiting import wait, wait_async
from lockd._who import Who, who


class Client:
    """A client of a cell, for any number of threads and tasks.

    It connects when it is first used. Each process has a session of its own, so that a client can
    be made before a `fork`. Its locks are released when it is closed, or when the program ends
    normally. If the program is killed or the cell is unreachable, they expire after the `ttl`.

    Its settings are `ttl` (10 s), `connect_timeout` (5 s), `request_timeout` (10 s), and for
    operators `description` and `labels`. Times are seconds or a `timedelta`.

    Each kind of lock takes these options:

    - `wait` limits the wait for a lock that is taken, and then raises `TimedOut`. With 0, the error
      is its base class `NotAvailable`. By default there is no limit.
    - `at_most` gives the lock up this long after its grant, even if the program hangs.
    - `owner` and `reentries` make the lock reentrant, which it otherwise is not.
    - `metadata`, `barging`, `delay_after_expiry` and `wait_for_release`; see the manual.

    The logger `lockd.client` reports an unreachable cell, and lost connections, sessions and locks.
    A slow handler delays no renewal, but records are dropped while 4,096 wait for it.

    gevent and eventlet may patch before or after the import. The client then logs only at
    `Lock.check`, after a call that waits, and at exit. So an idle worker reports an outage late,
    and a slow handler delays those calls.
    """

    def __init__(
        self, config: str | os.PathLike[str] | None = None, **settings: Unpack[Settings]
    ) -> None:
        """Read the file `config`.

        Without one, use `$LOCKD_IDENTITY`, the file that `$LOCKD_CONFIG` names, or `client.toml`.
        These need not exist until the client is first used.
        """
        self._sessions = Sessions(config or None, _lockd.Settings(**check_settings(settings)))

    def lock(self, name: str, *, shared: bool = False, **options: Unpack[Options]) -> Acquisition:
        """Lock exclusively, or together with other shared holders. A shared lock fences nothing."""
        wanted = Wanted(lambda it, names, _: it.lock(names[0], shared), [name], [])
        return Acquisition(self._sessions, wanted, check_options(options))

    def semaphore(self, name: str, permits: int, **options: Unpack[Options]) -> Acquisition:
        """Take one of so many permits. All users of a semaphore have to name the same number.

        A permit's ticket fences out only the earlier holders of the same `slot`.
        """
        count("permits", permits)
        wanted = Wanted(
            lambda it, names, _: it.semaphore(names[0], permits), [name], [], is_any=True
        )
        return Acquisition(self._sessions, wanted, check_options(options))

    def all_of(
        self, names: Iterable[str], *, shared: Iterable[str] = (), **options: Unpack[Options]
    ) -> Acquisition:
        """Lock all of these in one step: `names` exclusively, and others as `shared`."""
        wanted = Wanted(_lockd.Session.all_of, _names(names), _names(shared))
        return Acquisition(self._sessions, wanted, check_options(options))

    def any_of(
        self, names: Iterable[str], *, shared: Iterable[str] = (), **options: Unpack[Options]
    ) -> Acquisition:
        """Lock the first of these that is free. The lock's `name` says which one it is."""
        wanted = Wanted(_lockd.Session.any_of, _names(names), _names(shared), is_any=True)
        return Acquisition(self._sessions, wanted, check_options(options))

    def election(self, name: str) -> Election:
        return Election(self._sessions, name)

    def who(self, name: str) -> Who | None:
        """Return the holders and waiters of a lock, or `None` if it has neither."""
        release_kept_for_tests([name])
        return who(wait(self._sessions.get().who(name)))

    async def awho(self, name: str) -> Who | None:
        release_kept_for_tests([name])
        session = await self._sessions.get_async()
        return who(await wait_async(session.who(name)))

    def reload(self) -> None:
        """Read the configuration again, after a certificate was renewed. Locks stay."""
        self._sessions.reload()

    def close(self) -> None:
        """Release all locks, even those whose work still runs. Waits up to `request_timeout`."""
        session = self._sessions.current()
        if session is not None:
            wait(session.close())

    async def aclose(self) -> None:
        session = self._sessions.current()
        if session is not None:
            await wait_async(session.close())

    def __enter__(self) -> Self:
        self._sessions.get()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        await self._sessions.get_async()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def connect(config: str | os.PathLike[str] | None = None, **settings: Unpack[Settings]) -> Client:
    """Make a client that is connected already, so that errors show at once."""
    return Client(config, **settings).__enter__()


def _names(names: Iterable[str]) -> list[str]:
    if isinstance(names, str):
        raise InvalidArgument(f"{names!r} is one name: give a list of names")
    if isinstance(names, bool):
        raise TypeError(f"give a list of names, not {names}")
    return list(names)
