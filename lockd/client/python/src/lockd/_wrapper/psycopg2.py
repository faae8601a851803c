"""Subclasses of psycopg2's connections and cursors, because its C functions reject proxies."""

import functools
import inspect
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from importlib import import_module
from typing import Any
from weakref import WeakValueDictionary

from lockd._coroutines import run
from lockd._wrapper import dbapi
from lockd._wrapper.postgres import PostgresFence
from lockd._wrapper.stand_in import statement_in
from lockd._wrapper.statements import Kind
from lockd._wrapper.wire import Status, Wire, status_of_libpq
lazy from lockd._wrapper.call import Call
lazy from lockd._wrapper.fence import Fence

_extensions = import_module("psycopg2.extensions")
_BaseConnection: Any = _extensions.connection
_BaseCursor: Any = _extensions.cursor
_BaseLargeObject: Any = _extensions.lobject

# What each fenced method sends. `None` stands for its first argument.
_KINDS: dict[str, Kind | None] = {
    **dict.fromkeys(["copy_expert", "execute", "executemany"]),
    **dict.fromkeys(["callproc", "copy_from", "truncate", "unlink", "write"], Kind.WRITE),
    **dict.fromkeys(["commit", "tpc_commit"], Kind.COMMIT),
    **dict.fromkeys(["rollback", "tpc_rollback"], Kind.ROLLBACK),
    "copy_to": Kind.QUERY,
}

# The fences of the connections that need a proxy, by the `id` of each connection.
_OF_BARE_CONNECTIONS: WeakValueDictionary[int, Fence] = WeakValueDictionary()


def set_factory(parameters: dict[str, Any]) -> None:
    factory = parameters.get("connection_factory") or _BaseConnection
    parameters["connection_factory"] = _combined(factory, _Connection)


def wrap(connection: Any) -> Any:
    fence = _Fence(_Wire(connection))
    if not isinstance(connection, _Connection):
        # The connection is older than the wrapper, or the program's own function has made it.
        _OF_BARE_CONNECTIONS[id(connection)] = fence
        return _ConnectionProxy(connection, fence)
    connection.lockd_fence = fence
    return connection


class _Fence(PostgresFence):
    """Also fences, at its commit, a transaction whose statements the wrapper has not seen.

    psycopg2 has no hook for a cursor that the program constructs by itself.
    """

    _has_seen_statement = False

    def observe(self, statement: object) -> None:  # noqa: ARG002
        self._has_seen_statement = self.is_open()

    async def before(self, call: Call) -> None:
        is_unseen = not self._has_seen_statement and self.wire.status() is Status.OPEN
        if is_unseen and call.kind is Kind.COMMIT and not self.is_paused:
            try:
                await self._join(call, self.carried.wanted())
            except Exception:
                await self.roll_back(is_short=False)
                raise
        await super().before(call)


class _Wire(Wire):
    reports_failure = True

    def status(self) -> Status:
        if self.connection.closed:
            return Status.CLOSED
        return status_of_libpq(self.connection.get_transaction_status())

    def is_autocommit(self) -> bool:
        return super().is_autocommit() and not getattr(self.connection, "lockd_is_entered", False)

    async def rollback(self) -> None:
        _BaseConnection.rollback(self.connection)


def _fence_of(value: Any) -> Fence | None:
    owner = value.connection if isinstance(value, _BaseCursor) else value
    return getattr(owner, "lockd_fence", None) or _OF_BARE_CONNECTIONS.get(id(owner))


def _sending(base: Any, name: str) -> Any:
    method, kind = getattr(base, name), _KINDS[name]

    def send(self: Any, *arguments: object, **options: object) -> object:
        fence = _fence_of(self)
        if fence is None:
            return method(self, *arguments, **options)

        def action() -> object:
            is_committing = fence.carried.is_committing
            try:
                return method(self, *arguments, **options)
            finally:
                # An override of `commit` may run statements, which clear `is_committing`. The
                # commit would then be recorded as a rollback.
                fence.carried.is_committing = is_committing

        call = fence.call(kind or statement_in(arguments, options), is_batch=name == "executemany")
        return call.run(action)

    return send


class _Cursor(_BaseCursor):  # type: ignore[misc]
    execute = _sending(_BaseCursor, "execute")
    callproc = _sending(_BaseCursor, "callproc")
    copy_expert = _sending(_BaseCursor, "copy_expert")
    copy_from = _sending(_BaseCursor, "copy_from")
    copy_to = _sending(_BaseCursor, "copy_to")

    def executemany(self, query: object, vars_list: Iterable[object]) -> None:
        """Fence each row by itself, because in autocommit mode each row commits by itself."""
        fence = _fence_of(self)
        if fence is None or not fence.is_needed():
            super().executemany(query, vars_list)
            return

        call: Call | None = None

        def rows() -> Iterator[object]:
            nonlocal call
            for row in vars_list:
                call = fence.call(query, is_batch=True)
                current.enter_context(call)
                yield row
                current.close()

        with fence.wire.thread_turn:
            try:
                with ExitStack() as current:
                    super().executemany(query, rows())
            except BaseException as error:
                fence.unsettled = call
                if call:
                    run(call.settle(error))
                raise


class _Connection(_BaseConnection):  # type: ignore[misc]
    """Behaves as its base class until `wrap` has given it a fence."""

    # Inside `with connection`, psycopg2 begins a transaction even in autocommit mode.
    lockd_is_entered = False

    commit = _sending(_BaseConnection, "commit")
    rollback = _sending(_BaseConnection, "rollback")
    tpc_commit = _sending(_BaseConnection, "tpc_commit")
    tpc_rollback = _sending(_BaseConnection, "tpc_rollback")

    def lobject(self, *arguments: Any, **options: Any) -> Any:
        fence = getattr(self, "lockd_fence", None)
        if fence is None:
            return super().lobject(*arguments, **options)
        return _open_large_object(fence, super().lobject, *arguments, **options)

    def cursor(
        self, name: object = None, cursor_factory: Any = None, *arguments: object, **options: object
    ) -> Any:
        factory = _combined(cursor_factory or self.cursor_factory or _BaseCursor, _Cursor)
        return _fenced_cursor(self, super().cursor(name, factory, *arguments, **options))

    def close(self) -> None:
        super().close()
        if hasattr(self, "lockd_fence"):
            self.lockd_fence.carried.abandon()

    def __enter__(self) -> Any:
        super().__enter__()
        self.lockd_is_entered = True
        return self

    def __exit__(self, *failure: object) -> Any:
        self.lockd_is_entered = False
        return super().__exit__(*failure)


class _ConnectionProxy(dbapi.Connection):
    def cursor(self, *arguments: object, **options: object) -> Any:
        """Return a real cursor if possible, so that the C functions accept it."""
        bare = self.lockd_target
        if inspect.getattr_static(type(bare), "cursor", None) is _BaseConnection.cursor:
            # The default also fences the cursors of `cursor.connection`, which is bare.
            bare.cursor_factory = _combined(bare.cursor_factory or _BaseCursor, _Cursor)
            names = ("name", "cursor_factory", "withhold", "scrollable")
            options = dict(zip(names, arguments, strict=False), **options)
            factory = _combined(options.pop("cursor_factory", None) or bare.cursor_factory, _Cursor)
            return _fenced_cursor(self, bare.cursor(**options, cursor_factory=factory))
        return super().cursor(*arguments, **options)

    @property
    def lobject(self) -> Any:
        return functools.partial(_open_large_object, self.lockd_fence, self.lockd_target.lobject)


def _fenced_cursor(connection: object, cursor: object) -> Any:
    """Put a proxy around a cursor that the program's own function has constructed."""
    if isinstance(cursor, (_Cursor, dbapi.Cursor)) or not hasattr(connection, "lockd_fence"):
        return cursor
    return dbapi.Cursor(cursor, connection)


class _LargeObject(_BaseLargeObject):  # type: ignore[misc]
    write = _sending(_BaseLargeObject, "write")
    truncate = _sending(_BaseLargeObject, "truncate")
    unlink = _sending(_BaseLargeObject, "unlink")


def _open_large_object(fence: Fence, lobject: Any, *arguments: Any, **options: Any) -> Any:
    names = ("oid", "mode", "new_oid", "new_file", "lobject_factory")
    options = dict(zip(names, arguments, strict=False), **options)
    factory = options.pop("lobject_factory", None) or _BaseLargeObject
    options["lobject_factory"] = _combined(factory, _LargeObject)
    opened = fence.call(Kind.WRITE).run(lambda: lobject(**options))
    if isinstance(opened, _LargeObject):
        opened.lockd_fence = fence
    return opened


@functools.lru_cache
def _combined(factory: Any, own: type) -> Any:
    """Return a class with the methods of the program's factory above those of `own`."""
    if not isinstance(factory, type) or issubclass(factory, own):
        return factory
    if issubclass(own, factory):
        return own
    skipping = [it for it in vars(own) if it in _KINDS and _names_its_base(factory, it)]
    above = {it: _sending(factory, it) for it in skipping}

    def cursor(self: Any, *arguments: object, **options: object) -> Any:
        return _fenced_cursor(self, super(combined, self).cursor(*arguments, **options))

    if own is _Connection:
        above["cursor"] = cursor
    combined: Any = type(factory.__name__, (factory, own), above)
    return combined


def _names_its_base(factory: type, name: str) -> bool:
    """Return whether an override calls the inherited method without `super()`.

    psycopg2's manual shows `psycopg2.extensions.cursor.execute(self, ..)`. That call skips the
    fence below the override, so the override is fenced as one statement.
    """
    overrides = (inspect.unwrap(vars(it)[name]) for it in factory.__mro__ if name in vars(it))
    used = (it.__code__.co_names for it in overrides if inspect.isfunction(it))
    return any(name in it and "super" not in it for it in used)
