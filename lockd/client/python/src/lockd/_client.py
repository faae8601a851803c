"""The client: what there is to lock."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from lockd._acquisition import Acquisition
from lockd._election import Election
from lockd._errors import InvalidArgument
from lockd._lockd import Config
from lockd._sessions import Sessions
from lockd._waiting import wait, wait_async

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from typing_extensions import Self, Unpack

    from lockd._acquisition import Options


class Settings(TypedDict, total=False):
    """Settings of a client. Times are in seconds."""

    # How long the session, and with it each lock, outlives a client that has died: 10 unless set.
    ttl: float
    # What operators see of the session: the program's name and process id unless set.
    description: str
    # More for operators to tell it by.
    labels: Mapping[str, str]
    # How long it may take to connect: 5 unless set.
    connect_timeout: float
    # How long the cell may leave a request without an answer: 10 unless set.
    request_timeout: float


class Client:
    """A client of a cell, for any number of threads and tasks.

    It connects when it is first used. Each process has a session of its own, so that a client can
    be made before a `fork`. Everything it holds is given back when it is closed, or when the
    program ends.
    """

    def __init__(
        self, config: str | os.PathLike[str] | None = None, **settings: Unpack[Settings]
    ) -> None:
        """Read `config`, else the file that `$LOCKD_CONFIG` names, else `client.toml`."""
        path = Path(config or os.environ.get("LOCKD_CONFIG") or "client.toml")
        # It is read again where the program may have another working directory, as a daemon has.
        self._path = path.absolute()
        self._settings = settings
        self._sessions = Sessions(Config(self._path, **settings))

    def lock(self, name: str, *, shared: bool = False, **options: Unpack[Options]) -> Acquisition:
        """Lock exclusively, or together with other shared holders."""
        return Acquisition(self._sessions, lambda it: it.lock(name, shared), options)

    def semaphore(self, name: str, permits: int, **options: Unpack[Options]) -> Acquisition:
        """Take one of so many permits. All users of a semaphore have to name the same number."""
        return Acquisition(self._sessions, lambda it: it.semaphore(name, permits), options)

    def all_of(
        self, names: Iterable[str], *, shared: Iterable[str] = (), **options: Unpack[Options]
    ) -> Acquisition:
        """Lock all of these in one step: `names` exclusively, and others as `shared`."""
        exclusive, beside = _names(names), _names(shared)
        return Acquisition(self._sessions, lambda it: it.all_of(exclusive, beside), options)

    def any_of(
        self, names: Iterable[str], *, shared: Iterable[str] = (), **options: Unpack[Options]
    ) -> Acquisition:
        """Lock the first of these that is free. The lock's `name` says which one it is."""
        exclusive, beside = _names(names), _names(shared)
        return Acquisition(self._sessions, lambda it: it.any_of(exclusive, beside), options)

    def election(self, name: str) -> Election:
        return Election(self._sessions, name)

    def reload(self) -> None:
        """Read the configuration again, after a certificate was renewed. Locks stay."""
        self._sessions.reload(Config(self._path, **self._settings))

    def close(self) -> None:
        """Give everything back, and wait for the cell to confirm."""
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
    return list(names)
