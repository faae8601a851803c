"""Connects SQLAlchemy's sessions and connections to the `Channel` of a fenced transaction."""

from __future__ import annotations

from contextlib import ExitStack
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from sqlalchemy import event, exc, orm, pool, util
from sqlalchemy.engine import Connection

from lockd._drivers import find, package_of, sql
from lockd._drivers.channel import Channel
from lockd._drivers.channel_mysql import MysqlChannel
from lockd._drivers.channel_postgres import PostgresChannel
from lockd._drivers.link import Link, Status, first_value, plain_cursor, run, status_of
from lockd._errors import InvalidArgument

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from sqlalchemy.engine import ExceptionContext

    from lockd._block import Transaction
    from lockd._errors import LockLost
    from lockd._hold import Hold

# The key of the `_SessionEvents` in a session's `info`.
_INFO = "lockd"

_FOLLOWERS: WeakKeyDictionary[Connection, Follower] = WeakKeyDictionary()


class _Link(Link):
    """A `Connection`. Under asyncio it runs in a greenlet, and so is synchronous as well."""

    sees_begin = True

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.is_async = connection.dialect.is_async
        # All commits and rollbacks pass through these methods. The events come too early to tell
        # whether a commit has succeeded.
        self._commit, self._rollback = connection._commit_impl, connection._rollback_impl

    def status(self) -> Status:
        inner = self.driver_connection()
        return Status.CLOSED if inner is None else status_of(inner)

    def driver_connection(self) -> Any:
        is_gone = self.connection.closed or self.connection.invalidated
        return None if is_gone else self.connection.connection.driver_connection

    def isolation(self) -> object:
        driver = getattr(self.connection.connection.dbapi_connection, "isolation_level", None)
        return driver, self.connection.get_execution_options().get("isolation_level")

    def notes(self) -> dict[Any, Any]:
        notes: dict[Any, Any] = self.connection.info
        return notes

    def placeholder(self, position: int) -> str:
        return f"${position}" if self.connection.dialect.paramstyle == "numeric_dollar" else "%s"

    async def execute(self, statement: str, *parameters: str) -> Any:
        # Use the driver's cursor, because SQLAlchemy would log the tickets and pass them to events.
        pooled = self.connection.connection
        try:
            if package_of(inner := pooled.driver_connection) == "psycopg":
                return self._wait(find(inner)[0].PsycopgLink(inner).execute(statement, *parameters))
            return first_value(plain_cursor(pooled.dbapi_connection), statement, parameters)
        except BaseException as error:  # noqa: BLE001
            self.connection._handle_dbapi_exception(error, None, None, None, None)

    def close(self) -> None:
        self.connection.invalidate()

    async def release(self, holds: list[Hold]) -> None:
        if holds:
            self._wait(super().release(holds))

    async def loss(self, transaction: Transaction, error: BaseException) -> LockLost | None:
        lost: LockLost | None = self._wait(super().loss(transaction, error))
        return lost

    def _wait(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return util.await_only(coroutine) if self.is_async else run(coroutine)


class Follower:
    """Fences each transaction of a session or connection, until its `Transaction` is closed."""

    def __init__(self, target: orm.Session | Connection, followed: Transaction) -> None:
        self.transaction = followed
        self._target = target
        # A session takes another connection for each transaction, so the channel changes.
        self._channel: Channel | None = None
        self._hooks = followed.hooks.enter_context(ExitStack())
        # Whether the session has its connection only because `fenced` has asked for it.
        self._is_early = False
        if isinstance(target, orm.Session):
            events = _SessionEvents.of(target)
            events.follower = self
            followed.hooks.callback(setattr, events, "follower", None)

    @property
    def channel(self) -> Channel:
        assert self._channel is not None  # noqa: S101
        return self._channel

    def present(self) -> None:
        """Present the current tickets, in a new transaction unless one is open."""
        if self._channel is not None:
            run(self._channel.notice_end())
        was_fenced = self._channel is not None and self._channel.is_fenced
        self._attach(self._connect())
        # The hooks have already presented the tickets if `_connect` began the transaction.
        if was_fenced:
            run(self.channel.add())
        elif not self.channel.is_fenced:
            run(self.channel.present())

    def began(self, connection: Connection) -> None:
        self._is_early = False
        if self._channel is not None and self._channel.link.connection.engine is connection.engine:
            self._attach(connection)
            if not self.channel.is_fenced:
                run(self.channel.present())

    def ended(self) -> None:
        """Note the end of the session's outermost transaction."""
        self.transaction.is_joined = False
        if not self.transaction.running:
            run(self.channel.link.release(self.transaction.close()))

    def _connect(self) -> Connection:
        target = self._target
        if isinstance(target, Connection):
            if not target.in_transaction():
                target.begin()
            return target
        if not target.in_transaction() and not getattr(target, "autobegin", True):
            target.begin()
        is_early = self._is_early or self._channel is None
        connection = target.connection(bind_arguments={"bind": _bind(target)})
        self._is_early = is_early
        return connection

    def before_connection(self, execution_options: object) -> None:
        """Restart an unused transaction, since a session with a connection ignores options."""
        session: Any = self._target
        is_early, self._is_early = self._is_early, False
        if is_early and execution_options and self.channel.is_fenced:
            has_changes = session.new or session.dirty or session.deleted
            if has_changes or session.in_nested_transaction():
                raise InvalidArgument(
                    "`fenced` has already begun this transaction: set its options on the engine, "
                    "as in `engine.execution_options(isolation_level=..)`"
                )
            session.rollback()
            session.begin()

    def before_statement(self, statement: str) -> None:
        self._is_early = False
        if isinstance(self.channel, MysqlChannel):
            run(self.channel.before(statement))
        elif isinstance(self.channel, PostgresChannel):
            self.channel.observe(statement)

    def _attach(self, connection: Any) -> None:
        if self._channel is not None and self._channel.link.connection is connection:
            return
        self._hooks.close()
        channel = self._channel = _channel(connection, self.transaction)
        begin: Callable[[object], None] = connection._begin_impl

        def begin_fenced(root: object) -> None:
            begin(root)
            run(channel.present())

        hooks = sql.replacing(
            connection,
            _begin_impl=begin_fenced,
            _commit_impl=lambda: run(channel.commit()),
            _rollback_impl=lambda: run(channel.rollback()),
        )
        self._hooks.enter_context(hooks)
        _FOLLOWERS[connection] = self
        self._hooks.callback(_FOLLOWERS.pop, connection, None)
        if not event.contains(connection.dialect, "handle_error", _handle_error):
            event.listen(connection.dialect, "handle_error", _handle_error, retval=True)
        listener = "before_cursor_execute", _before_statement
        try:
            event.listen(connection, *listener)
            self._hooks.callback(event.remove, connection, *listener)
        except exc.InvalidRequestError:
            # Early releases of 2.0 cannot listen on a connection of an engine with options.
            event.listen(connection.engine, *listener)


class _OwnSession(orm.Session):
    """A session that `fenced` has created, whose block can still choose the isolation level."""

    def connection(
        self, bind_arguments: Any = None, execution_options: Any = None, **others: Any
    ) -> Connection:
        if follower := _SessionEvents.of(self).follower:
            follower.before_connection(execution_options)
        return super().connection(bind_arguments, execution_options, **others)


@lru_cache
def own_session_class(base: Any) -> Any:
    """Return a subclass of a factory's session class, which inherits its methods and listeners."""
    if base is orm.Session:
        return _OwnSession
    is_session = isinstance(base, type) and issubclass(base, orm.Session)
    return type(base.__name__, (base, _OwnSession), {}) if is_session else base


class _SessionEvents:
    """The listeners of one session. They stay, because they cannot be removed during an event."""

    def __init__(self) -> None:
        self.follower: Follower | None = None

    @staticmethod
    def of(session: orm.Session) -> _SessionEvents:
        events: _SessionEvents | None = session.info.get(_INFO)
        if events is None:
            events = session.info[_INFO] = _SessionEvents()
            event.listen(session, "after_begin", events.began)
            event.listen(session, "before_commit", events.committing)
            event.listen(session, "after_transaction_end", events.ended)
        return events

    def began(self, _: object, begun: orm.SessionTransaction, connection: Connection) -> None:
        if self.follower and not begun.nested:
            self.follower.began(connection)

    def committing(self, _: object) -> None:
        # Check before the session commits any of its other databases.
        if self.follower:
            self.follower.transaction.check()

    def ended(self, _: object, ended: orm.SessionTransaction) -> None:
        if self.follower and ended.parent is None:
            self.follower.ended()


def _bind(session: orm.Session) -> Any:
    """Return the engine or connection that the session's fenced work uses."""
    try:
        return session.get_bind()
    except exc.UnboundExecutionError:
        # The attribute is private before SQLAlchemy 2.1.
        binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
        if len(engines := set(binds.values())) == 1:
            return engines.pop()
    raise InvalidArgument(
        "`lock.fenced(..)` cannot tell which database this session writes to: pass an engine, or "
        "give the session the gateway's engine as its `bind`"
    )


def _channel(connection: Connection, followed: Transaction) -> Channel:
    link, dialect = _Link(connection), connection.dialect.name
    if followed.tickets():
        _check_can_be_fenced(connection)
    if dialect == "postgresql":
        return PostgresChannel(link, followed)
    if dialect in ("mysql", "mariadb"):
        return MysqlChannel(link, followed, is_enclosed=followed.is_joined)
    return Channel(link, followed)


def _check_can_be_fenced(connection: Connection) -> None:
    if connection.dialect.name not in ("postgresql", "mysql", "mariadb"):
        raise sql.no_gateway(connection.dialect.name)
    dbapi: Any = connection.connection.dbapi_connection
    # The MySQL drivers have methods where the others have an attribute.
    if (dbapi.get_autocommit() if hasattr(dbapi, "get_autocommit") else dbapi.autocommit) is True:
        raise InvalidArgument("`lock.fenced(..)` needs a transaction: do not use AUTOCOMMIT for it")
    if isinstance(connection.engine.pool, pool.StaticPool):
        raise InvalidArgument(
            "all users of a `StaticPool` share one connection, and would write under this lock's "
            "ticket: give the engine another pool"
        )


def _before_statement(connection: Connection, _: object, statement: str, *__: object) -> None:
    if follower := _FOLLOWERS.get(connection):
        follower.before_statement(statement)


def _handle_error(context: ExceptionContext) -> BaseException | None:
    """Return `LockLost` for the fence's errors in a joined transaction, also after its block."""
    follower = None if context.connection is None else _FOLLOWERS.get(context.connection)
    channel = follower.channel if follower else None
    if isinstance(channel, MysqlChannel):
        channel.failed(context.original_exception)
    if channel is None or not channel.transaction.is_joined:
        return None
    return run(channel.link.loss(channel.transaction, context.original_exception))
