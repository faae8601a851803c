"""The statements that present tickets, and how to tell that a gateway has accepted them."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from lockd._errors import DefiniteError, InvalidArgument, NoGateway
from lockd._shown import warn_no_gateway
from lockd._tickets import Secret
from lockd._wrapper.statements import POSTGRES, Kind

if TYPE_CHECKING:
    from collections.abc import Iterator

    from lockd._block import Transaction
    from lockd._hold import Hold

POSTGRES_RESET = "RESET fence.ticket"
# A gateway keeps the session's tickets from the server, so only a bare server returns them.
POSTGRES_ECHO = "SELECT current_setting('fence.ticket', true)"
MYSQL_RESET = "SET @fence_ticket = ''"
_MYSQL_DOES_NOT_EXIST = 1305


def postgres_for_transaction(placeholder: str) -> str:
    return f"SELECT set_config('fence.ticket', {placeholder}, true)"


def postgres_for_session(tickets: str) -> str:
    return f"SET fence.ticket = '{tickets}'"


def mysql_for_transaction(tickets: str) -> str:
    return Secret(f"SET @fence_transaction_ticket = '{tickets}'")


def may_commit_in_postgres(text: str) -> bool:
    return Kind.COMMIT in POSTGRES.kinds(text)


def postgres_accepted(result: str) -> bool:
    """Judge the result of `set_config`. A gateway replaces the tickets by an array."""
    return result.startswith("{")


def mysql_accepted(rowcount: int) -> bool:
    """Judge the result of the `SET`. A gateway reports the number of locks as affected rows."""
    return rowcount > 0


def require(is_accepted: bool) -> None:
    if not is_accepted:
        raise no_gateway()


def expect(is_accepted: bool, hold: Hold) -> None:
    if not is_accepted:
        warn_no_gateway(hold)


def no_gateway(database: str = "this database") -> NoGateway:
    return NoGateway(
        f"no gateway has accepted the lock's ticket, so nothing would fence the writes to "
        f"{database}: connect to a current lockd gateway instead of the database. If this is a "
        "replica, which may miss the previous holder's writes, read from the primary, or leave the "
        "locks with `with lockd.without_locks()`"
    )


def in_transaction_block() -> InvalidArgument:
    return InvalidArgument(
        "`lock.fenced(..)` has to commit before the lock is released, and this connection is "
        "inside a transaction block: use `fenced` in place of that block"
    )


def aborted(transaction: Transaction) -> DefiniteError:
    return DefiniteError(
        f"lock {transaction.lock}: the fenced block's uncommitted work was rolled back, because a "
        "statement failed and the block ignored the error: let it propagate, or put the statement "
        "in a savepoint. After a deadlock or a broken connection, repeat the whole transaction"
    )


def is_missing_savepoint(error: BaseException) -> bool:
    """Recognize MySQL's error for a savepoint whose transaction has ended."""
    return mysql_error_is(error, _MYSQL_DOES_NOT_EXIST)


def mysql_error_is(error: BaseException, code: int) -> bool:
    found = getattr(error, "orig", None) or error
    return code in (*found.args[:1], getattr(found, "errno", None))


@contextmanager
def replacing(target: object, **methods: object) -> Iterator[None]:
    """Override methods of one object, for libraries that have no hook for their commits."""
    earlier = {name: it for name, it in vars(target).items() if name in methods}
    vars(target).update(methods)
    try:
        yield
    finally:
        for name in methods:
            vars(target).pop(name, None)
        vars(target).update(earlier)
