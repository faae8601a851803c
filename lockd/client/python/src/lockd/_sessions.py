"""The sessions of a client: one for each process that uses it."""

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from lockd import _events, _exit, _lockd
from lockd._errors import DefiniteError, RetryError
from lockd._lockd import Config, Connector, MemoryCell, Operation, Session, Settings
from lockd._waiting import wait, wait_async


class TestSessions:
    """The sessions that clients have opened in one cell of `lockd.testing`."""

    # The running cells. Clients without a configuration file of their own use the last one.
    running: ClassVar[list[TestSessions]] = []

    def __init__(self, cell: MemoryCell) -> None:
        self.cell = cell
        self.of_clients: dict[Sessions, dict[int, Session]] = {}
        self.connectors: dict[Sessions, Connector] = {}


class Sessions:
    """Opens a session when a process first needs one.

    All callers in a process share one attempt to connect, and its error. A child made by `fork`
    finds its parent's session here, and opens another.
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None,
        settings: Settings,
        test: TestSessions | None = None,
    ) -> None:
        self._settings = settings
        self._own_test = test
        self._has_path = path is not None
        self._config: Config | None = None
        self._of_processes: dict[int, Session] = {}
        self._connectors: dict[int, Connector] = {}
        # The processes that have logged a failure to connect. Threads race by `setdefault`.
        self._logged: dict[int, object] = {}
        self._connecting: dict[asyncio.AbstractEventLoop, asyncio.Future[Session]] = {}
        if path is not None:
            self._config = Config(path)
        else:
            # Read the configuration now if possible, because the process may drop its privileges
            # later. A failure is reported at the first use, so that a module with a client can
            # always be imported.
            with contextlib.suppress(DefiniteError):
                self._config = Config(None)
        _exit.clients.add(self)

    @property
    def test(self) -> TestSessions | None:
        """The test cell that this client uses, if any."""
        if self._own_test is None and not self._has_path and TestSessions.running:
            return TestSessions.running[-1]
        return self._own_test

    def current(self) -> Session | None:
        return self._open().get(_lockd.generation())

    def get(self) -> Session:
        if session := self.current():
            return session
        with self._logging_failure():
            return self._keep(wait(self._connect()))

    async def get_async(self) -> Session:
        if session := self.current():
            return session
        # The attempt has a task of its own, so that it outlasts callers with shorter timeouts.
        loop = asyncio.get_running_loop()
        if loop not in self._connecting:
            self._connecting[loop] = loop.create_task(self._keep_async(self._connect()))
            self._connecting[loop].add_done_callback(self._attempt_ended)
        return await asyncio.shield(self._connecting[loop])

    def reload(self) -> None:
        if self.test is not None:
            return
        config = Config(None) if self._config is None else self._config.reload()
        session = self.current()
        if session is not None:
            session.reload(config)
        self._config = config
        # Later callers must not join an attempt with the old configuration.
        self._connectors.pop(_lockd.generation(), None)

    def _open(self) -> dict[int, Session]:
        test = self.test
        return self._of_processes if test is None else test.of_clients.setdefault(self, {})

    def _connect(self) -> Operation[Session]:
        if test := self.test:
            connector = test.connectors.setdefault(self, Connector())
            return test.cell.connect(connector, self._settings, _program())
        if self._config is None:
            self._config = Config(None)
        connector = self._connectors.setdefault(_lockd.generation(), Connector())
        return _lockd.Session.connect(connector, self._config, self._settings, _program())

    @contextlib.contextmanager
    def _logging_failure(self) -> Iterator[None]:
        """Log the first failure, because a caller that retries may never show its error."""
        try:
            yield
        except RetryError as error:
            mark = object()
            if self._logged.setdefault(_lockd.generation(), mark) is mark:
                logging.getLogger("lockd.client").warning("cannot reach the lockd cell: %s", error)
            raise

    def _keep(self, session: Session) -> Session:
        _exit.watch_this_process()
        _events.start()
        # Each caller has an object of its own for the shared session, and all use the first one.
        return self._open().setdefault(_lockd.generation(), session)

    async def _keep_async(self, connecting: Operation[Session]) -> Session:
        with self._logging_failure():
            return self._keep(await wait_async(connecting))

    def _attempt_ended(self, attempt: asyncio.Future[Session]) -> None:
        del self._connecting[attempt.get_loop()]
        if not attempt.cancelled():
            # Marks the error as seen, in case all waiting tasks were cancelled.
            attempt.exception()


def _program() -> str:
    """Return the default description of a session."""
    # A program that embeds Python may have no arguments.
    path = Path(sys.argv[0] if sys.argv else "")
    # `python -m` runs a package's `__main__.py`, so use the package's name in that case.
    name = path.parent.name if path.name == "__main__.py" else path.name
    host = "".join(filter(str.isprintable, os.uname().nodename))
    return f"{name[:40] or 'python'}[{os.getpid()}] on {host[:64]}"


os.register_at_fork(
    before=_lockd.before_fork,
    after_in_parent=_lockd.after_fork,
    after_in_child=_lockd.after_fork_in_child,
)
