"""Django's database connections."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lockd import _drivers
from lockd._django_tests import KeptGrants
from lockd._drivers import Target, sql
from lockd._drivers.channel import Channel
from lockd._drivers.channel_mysql import MysqlChannel
from lockd._drivers.channel_postgres import PostgresChannel
from lockd._drivers.link import Link, run
from lockd._drivers.versions import private_field
from lockd._errors import DefiniteError
from lockd._shown import forget

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lockd._block import Block, Transaction
    from lockd._hold import Hold

_db = import_module("django.db")
_atomic = import_module("django.db.transaction").atomic
_request_finished = import_module("django.core.signals").request_finished


class _Link(Link):
    def __init__(self, wrapper: Any) -> None:
        super().__init__(wrapper.connection)
        self._wrapper = wrapper
        self._commit, self._rollback, self._close = wrapper.commit, wrapper.rollback, wrapper.close

    async def execute(self, statement: str, *parameters: str) -> Any:
        # Use the driver's cursor, because Django's would log the tickets.
        with self._wrapper.wrap_database_errors:
            return await super().execute(statement, *parameters)

    def close(self) -> None:
        self._close()


def resolve(target: Any) -> Target:
    """Return this thread's connection, for which `django.db.connection` is a proxy."""
    if not hasattr(target, "alias"):
        raise TypeError(
            f"`fenced` cannot use {type(target)}: pass `django.db.connection`, or one of "
            "`django.db.connections`"
        )
    connection = _db.connections[target.alias]
    if hasattr(type(target), "ensure_connection") and connection is not target:
        raise TypeError(
            f"this connection to the database {target.alias!r} is not the current thread's: pass "
            f"`django.db.connections[{target.alias!r}]`"
        )
    return Target(connection)


@contextmanager
def transaction(connection: Any, block: Block) -> Iterator[Any]:
    followed = block.transaction
    is_enclosed = not connection.get_autocommit()
    # A `TestCase` wraps everything in a transaction that never commits.
    is_test = any(private_field(it, "_from_testcase") for it in connection.atomic_blocks)
    if not block.is_nested:
        followed.is_joined = is_enclosed and not is_test
    with _atomic(using=connection.alias):
        connection.validate_no_broken_transaction()
        if not block.is_nested:
            followed.adapter = _channel(connection, followed, is_enclosed=is_enclosed)
            _follow_transaction(connection, followed.adapter)
        run(followed.adapter.present())
        if is_test:
            _follow_test(connection).keep(connection, followed.holds)
        try:
            yield connection
        except _db.Error:
            _check_not_closed(connection, followed)
            raise
        _check_not_closed(connection, followed)
        # The atomic block would end in a rollback without an error.
        if connection.get_rollback():
            raise sql.aborted(followed)
        run(followed.adapter.check_not_failed())


def _check_not_closed(connection: Any, followed: Transaction) -> None:
    if connection.closed_in_transaction:
        raise DefiniteError(
            f"lock {followed.lock}: the block has closed its connection, so its uncommitted work "
            "was rolled back. `fenced` is one transaction: for a job with several, set the "
            f'database\'s ENGINE to "lockd.django.{connection.vendor}" and remove `fenced`'
        )


def _channel(connection: Any, followed: Transaction, *, is_enclosed: bool) -> Channel:
    link = _Link(connection)
    if connection.vendor == "postgresql":
        postgres = PostgresChannel(link, followed)
        _observe_statements(connection, postgres)
        return postgres
    if connection.vendor == "mysql":
        channel = MysqlChannel(link, followed, is_enclosed=is_enclosed)
        if hasattr(link.connection, "query"):
            query = channel.observing(link.connection.query)
            followed.hooks.enter_context(sql.replacing(link.connection, query=query))
        return channel
    if followed.tickets():
        raise sql.no_gateway(connection.vendor)
    return Channel(link, followed)


def _observe_statements(connection: Any, channel: PostgresChannel) -> None:
    def observe(execute: Callable[..., object], statement: object, *rest: object) -> object:
        channel.observe(statement)
        return execute(statement, *rest)

    # The program's own `execute_wrapper` blocks remove the last element, and may end first.
    connection.execute_wrappers.insert(0, observe)
    channel.transaction.hooks.callback(connection.execute_wrappers.remove, observe)


def _follow_transaction(connection: Any, channel: Channel) -> None:
    """Check the locks before the outermost atomic block commits, and release them afterwards.

    This replaces methods of the connection, because Django's only hook runs after a commit.
    """

    def ending(name: str, step: Callable[[], object]) -> Callable[[], object]:
        original = getattr(connection, name)

        def end() -> object:
            # Inside an atomic block, Django refuses `commit` and `rollback`, and the transaction
            # continues.
            if name != "close" and connection.in_atomic_block:
                return original()
            try:
                return step()
            finally:
                channel.transaction.end()

        return end

    hooks = sql.replacing(
        connection,
        commit=ending("commit", lambda: run(channel.commit())),
        rollback=ending("rollback", lambda: run(channel.rollback())),
        close=ending("close", connection.close),
    )
    channel.transaction.hooks.enter_context(hooks)


def _follow_test(connection: Any) -> KeptGrants:
    """Report the rollbacks of a `TestCase`, which restores autocommit after its last one."""
    kept: KeptGrants = getattr(connection, "lockd_kept", None) or KeptGrants()
    if hasattr(connection, "lockd_kept"):
        return kept
    hooks, roll_back_to = ExitStack(), connection.savepoint_rollback

    def savepoint_rollback(sid: str) -> None:
        roll_back_to(sid)
        kept.roll_back(sid)

    def set_autocommit(*arguments: object, **options: object) -> None:
        hooks.close()
        kept.roll_back()
        connection.set_autocommit(*arguments, **options)

    methods = {"savepoint_rollback": savepoint_rollback, "set_autocommit": set_autocommit}
    hooks.enter_context(sql.replacing(connection, lockd_kept=kept, **methods))
    return kept


def show(connection: Any, hold: Hold) -> None:
    connection.ensure_connection()
    _request_finished.connect(_take_back, dispatch_uid="lockd")
    driver, _ = _drivers.find(connection.connection)
    driver.show(connection.connection, hold)


def _take_back(**_: object) -> None:
    """Drop the tickets of the connections that `CONN_MAX_AGE` keeps for the next request."""
    for connection in _db.connections.all():
        inner = connection.connection
        if _drivers.package_of(inner) and not connection.in_atomic_block and forget(inner):
            try:
                _drivers.find(inner)[0].take_back(inner)
            except connection.Database.Error:
                connection.close()
