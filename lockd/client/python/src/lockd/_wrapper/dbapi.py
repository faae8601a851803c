"""Stand-ins for DB-API connections and cursors, which pass each way to send SQL through a fence."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lockd._errors import InvalidArgument
from lockd._proxy import Proxy
from lockd._wrapper.fence import cannot_fence
from lockd._wrapper.statements import Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from lockd._wrapper.fence import Fence


def statement_in(arguments: tuple[object, ...], options: dict[str, object]) -> object:
    names = ("query", "sql", "operation", "statement", "command")
    return arguments[0] if arguments else next((options[it] for it in names if it in options), None)


def sending(name: str, kind: Kind | None = None) -> Any:
    """Define a proxy's method that sends its first argument, or else a statement of `kind`.

    The method is looked up at each use, so that a proxy lacks the methods that its target lacks.
    """

    def bind(self: Any) -> Callable[..., Any]:
        method = getattr(self.lockd_target, name)

        def send(*arguments: object, **options: object) -> object:
            statement = kind or statement_in(arguments, options)
            with self.lockd_fence.call(statement, is_batch=name == "executemany"):
                result = method(*arguments, **options)
            return self if result is self.lockd_target else result

        return send

    return _Method(bind)


def sending_async(name: str, kind: Kind | None = None) -> Any:
    async def send(self: Any, *arguments: object, **options: object) -> object:
        async with self.lockd_fence.call(kind or statement_in(arguments, options)):
            result = await getattr(self.lockd_target, name)(*arguments, **options)
        return self if result is self.lockd_target else result

    return send


def refusing(name: str, what: str) -> Any:
    """Define a proxy's method that works only without a lock."""

    def call(self: Any, *arguments: object, **options: object) -> object:
        if self.lockd_fence.is_needed():
            raise cannot_fence(what)
        return getattr(self.lockd_target, name)(*arguments, **options)

    return call


class _Method:
    """A computed attribute that an instance can override, unlike a `property`."""

    def __init__(self, bind: Callable[[Any], object]) -> None:
        self._bind = bind

    def __get__(self, owner: object, _: object = None) -> object:
        return self if owner is None else self._bind(owner)


class Cursor(Proxy):
    def __init__(self, cursor: object, connection: Any) -> None:
        super().__init__(cursor, connection=connection, lockd_fence=connection.lockd_fence)

    execute = sending("execute")
    executemany = sending("executemany")
    executescript = sending("executescript", Kind.WRITE)
    callproc = sending("callproc", Kind.WRITE)
    copy_expert = sending("copy_expert")
    copy_from = sending("copy_from", Kind.WRITE)
    copy_to = sending("copy_to", Kind.QUERY)

    def __iter__(self) -> Any:
        return iter(self.lockd_target)

    def __next__(self) -> Any:
        return next(self.lockd_target)

    def __enter__(self) -> Any:
        self.lockd_target.__enter__()
        return self

    def __exit__(self, *failure: object) -> Any:
        return self.lockd_target.__exit__(*failure)


class Connection(Proxy):
    lockd_cursor: type[Cursor] = Cursor

    def __init__(self, connection: object, fence: Fence) -> None:
        super().__init__(connection, lockd_fence=fence)

    commit = sending("commit", Kind.COMMIT)
    rollback = sending("rollback", Kind.ROLLBACK)
    tpc_commit = sending("tpc_commit", Kind.COMMIT)
    tpc_rollback = sending("tpc_rollback", Kind.ROLLBACK)
    execute = sending("execute")
    executemany = sending("executemany")
    executescript = sending("executescript", Kind.WRITE)
    lobject = sending("lobject", Kind.WRITE)

    def cursor(self, *arguments: object, **options: object) -> Any:
        return self.lockd_cursor(self.lockd_target.cursor(*arguments, **options), self)

    def close(self) -> Any:
        try:
            return self.lockd_target.close()
        finally:
            self.lockd_fence.carried.abandon()

    def __enter__(self) -> Any:
        self.lockd_target.__enter__()
        return self

    def __exit__(self, *failure: object) -> Any:
        with self.lockd_fence.call(Kind.COMMIT if failure[0] is None else Kind.ROLLBACK):
            return self.lockd_target.__exit__(*failure)


class MysqlCalls(Connection):
    """The calls with which the MySQL drivers end a transaction implicitly."""

    begin = sending("begin", Kind.COMMIT_AND_BEGIN)
    connect = sending("connect", Kind.ROLLBACK)
    # A ping may reconnect.
    ping = sending("ping", Kind.MAY_DROP_TICKETS)

    def autocommit(self, value: object) -> None:
        fence = self.lockd_fence
        commits = value and fence.is_open() and not fence.wire.is_autocommit()
        with fence.call(Kind.COMMIT if commits else Kind.SETTING):
            self.lockd_target.autocommit(value)


class MysqlConnection(MysqlCalls):
    """PyMySQL and mysqlclient, whose cursors send everything through their connection's `query`."""

    query = sending("query")

    def cursor(  # type: ignore[override]
        self, cursor: Any = None, cursorclass: Any = None
    ) -> Any:
        """Construct the cursor on this proxy. Each driver has its own name for the argument.

        A proxy of the cursor would miss the single statements of `executemany` and `callproc`.
        """
        kind = cursor or cursorclass or self.cursorclass
        made = self.lockd_target.cursor(lambda _: kind(self))
        if made.connection is not self:
            raise InvalidArgument(
                f"lockd cannot wrap {self.__class__}: make its `cursor` use the given cursor class"
            )
        return made

    def __exit__(self, *_: object) -> None:
        self.close()
