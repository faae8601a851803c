"""Connections of PyMySQL and mysqlclient."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

from lockd._drivers import Target, sql
from lockd._drivers.channel import fencing
from lockd._drivers.channel_mysql import MysqlChannel
from lockd._drivers.link import Link, plain_cursor, run
from lockd._shown import claim

if TYPE_CHECKING:
    from collections.abc import Iterator

    from lockd._block import Block, Transaction
    from lockd._hold import Hold

STATUS_IN_TRANSACTION = 1


class _Link(Link):
    sees_begin = True


def resolve(target: Any) -> Target:
    return Target(target)


@contextmanager
def transaction(connection: Any, block: Block) -> Iterator[Any]:
    with ExitStack() as stack:
        if not block.is_nested:
            stack.enter_context(_without_autocommit(connection))
            stack.enter_context(_following(connection, block.transaction))
        with fencing(block.transaction.adapter, block):
            yield connection


@contextmanager
def _without_autocommit(connection: Any) -> Iterator[None]:
    """Turn autocommit off. After BEGIN, the statements that follow a deadlock would commit."""
    if not connection.get_autocommit():
        yield
        return
    connection.autocommit(False)
    try:
        yield
    finally:
        # If the connection is lost, PyMySQL still keeps the setting for its next one.
        with suppress(connection.Error):
            connection.autocommit(True)


@contextmanager
def _following(connection: Any, followed: Transaction) -> Iterator[None]:
    channel = followed.adapter = MysqlChannel(_Link(connection), followed, is_enclosed=False)
    # Only PyMySQL reports whether a transaction is open.
    status = getattr(connection, "server_status", STATUS_IN_TRANSACTION)
    channel.has_work = bool(status & STATUS_IN_TRANSACTION)
    connect: Any = getattr(connection, "connect", None)

    def reconnect(*arguments: object) -> None:
        channel.is_doomed |= channel.is_fenced
        # PyMySQL sends statements while it connects, which must not begin the transaction.
        with sql.replacing(connection, query=query):
            connect(*arguments)

    query = connection.query
    methods = {
        "query": channel.observing(query),
        "begin": channel.observing(connection.begin, "BEGIN"),
        "commit": lambda: run(channel.commit()),
        "rollback": lambda: run(channel.rollback()),
    }
    with sql.replacing(connection, **methods, **({"connect": reconnect} if connect else {})):
        yield


def show(connection: Any, hold: Hold) -> None:
    tickets = claim(connection, hold)
    with plain_cursor(connection) as cursor:
        try:
            cursor.execute(f"SET @fence_ticket = '{tickets}'")
        except connection.Error as error:
            # The drivers do not know whether a read has begun a transaction.
            if not any(it in str(error) for it in ("(FN005)", "a ticket cannot be shown here")):
                raise
            cursor.execute(sql.mysql_for_transaction(tickets))
        sql.expect(sql.mysql_accepted(cursor.rowcount), hold)


def take_back(connection: Any) -> None:
    connection.rollback()
    run(Link(connection).execute(sql.MYSQL_RESET))
