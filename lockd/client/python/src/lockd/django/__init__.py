"""Database backends for Django, whose transactions present the tickets of their callers' locks.

    DATABASES["default"]["ENGINE"] = "lockd.django.postgresql"  # or .mysql, or in tests .sqlite3

For another backend, such as PostGIS, put `FenceMixin` first among a `DatabaseWrapper`'s bases.
The driver can be psycopg, psycopg2, mysqlclient or PyMySQL.

Requests and management commands count as `without_locks`, and the threads that they start do not.
Neither do the workers of `multiprocessing`, unless their start method is `fork`.
With `"LOCKD_STRICT": False` in a database's settings, all work on that database counts so.

Django loads the default database's backend at its start, and others at their first use, which is
too late to notice the running request. So if only other databases have this engine, also add
`"lockd.django"` to `INSTALLED_APPS`.

With `ATOMIC_REQUESTS`, a view's lock stays held until the request's transaction ends.

To lock the command of an installed app, subclass its `Command` in a file of the same name, and call
`super().handle` under the lock. List your own app first in `INSTALLED_APPS`.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property, partial
from importlib import import_module
from typing import Any

from lockd._context import bound, without_locks
from lockd._django_tests import KeptGrants
from lockd._errors import LockLost
from lockd._libraries import require_supported
from lockd._options import flag
from lockd._proxy import Proxy, unwrapped
from lockd._threads import require_threads_without_context
from lockd._wrapper import drivers
from lockd.django import _backups, _entry_points

__all__ = ["FenceMixin"]

_db = import_module("django.db")
_atomic = import_module("django.db.transaction").atomic
require_supported("django")
require_threads_without_context()
_entry_points.watch()

# Django has no type annotations.
_Base: Any = object


class FenceMixin(_Base):  # type: ignore[misc]
    """Wraps the driver's connection of a `DatabaseWrapper`."""

    connection: Any

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._is_strict = flag("LOCKD_STRICT", self.settings_dict.get("LOCKD_STRICT", True))
        _backups.register(self.settings_dict.get("ENGINE"), type(self))

    def ensure_connection(self) -> None:
        _entry_points.mark_if_entry_thread()
        fence = self._fence()
        # A stale ticket has closed the connection, and the job needs one to record its failure.
        if fence and fence.is_broken and fence.carried.has_met_loss and self.autocommit:
            self.close()
        super().ensure_connection()

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        if self.Database.__name__ == "psycopg2":
            conn_params = dict(conn_params)
            drivers.prepare_psycopg2(conn_params)
        return drivers.wrap(super().get_new_connection(conn_params), strict=self._is_strict)

    def connect(self) -> None:
        with without_locks():
            super().connect()

    def is_usable(self) -> Any:
        with without_locks(), self._bare_connection():
            return super().is_usable()

    def create_cursor(self, name: str | None = None) -> Any:
        if bound():
            self._notice_test_case()
        if not (name and self.vendor == "postgresql" and isinstance(self.connection, Proxy)):
            return super().create_cursor(name)
        # Django constructs its server-side cursors without asking the connection.
        with self._bare_connection():
            cursor = super().create_cursor(name)
        return self.connection.lockd_cursor(cursor, self.connection)

    def savepoint(self) -> Any:
        self._notice_test_case()
        return super().savepoint()

    def savepoint_rollback(self, sid: str) -> None:
        super().savepoint_rollback(sid)
        self._kept_grants.roll_back(sid)

    def set_autocommit(self, *arguments: Any, **options: Any) -> None:
        if not self.in_atomic_block and (fence := self._fence()):
            fence.join_test = None
            self._kept_grants.roll_back()
        super().set_autocommit(*arguments, **options)

    def commit(self) -> None:
        try:
            super().commit()
        except LockLost:
            # `atomic` does this only for a database's error. It discards the `on_commit` callbacks.
            try:
                self.rollback()
            except _db.Error:
                with suppress(_db.Error):
                    self.close()
            raise

    def close(self) -> None:
        self.validate_thread_sharing()
        fence = self._fence()
        if fence and fence.must_be_discarded() and getattr(self, "pool", None):
            fence.close()
        try:
            # Django's pool must get its own connection back.
            with fence.closing_again() if fence else nullcontext(), self._bare_connection():
                super().close()
        finally:
            if fence and (self.connection is None or self.closed_in_transaction):
                fence.carried.abandon()
                self._kept_grants.roll_back()

    def close_if_unusable_or_obsolete(self) -> None:
        """Django calls this between requests, where a persistent connection changes hands."""
        if (fence := self._fence()) and fence.must_be_discarded() and not self.in_atomic_block:
            self.close()
        super().close_if_unusable_or_obsolete()

    @cached_property
    def _kept_grants(self) -> KeptGrants:
        return KeptGrants()

    def _fence(self) -> Any:
        return getattr(self.connection, "lockd_fence", None)

    @contextmanager
    def _bare_connection(self) -> Iterator[None]:
        wrapped = self.connection
        self.connection = bare = unwrapped(wrapped)
        try:
            yield
        finally:
            if self.connection is bare:
                self.connection = wrapped

    def _notice_test_case(self) -> None:
        """Recognize the atomic block of a `TestCase`: only there may a durable block be nested."""
        fence = self._fence()
        if not fence or fence.join_test or not self.atomic_blocks:
            return
        # `atomic` would ask the current thread's connection, and miss a shared one's blocks.
        if _db.connections[self.alias] is not self:
            return
        with suppress(RuntimeError), _atomic(self.alias, savepoint=False, durable=True):
            fence.join_test = partial(self._kept_grants.keep, self)
