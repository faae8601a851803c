"""Recognizes the fence's refusals among the errors of database libraries, and hides tickets."""

import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lockd._errors import Error, LockLost, NoGateway, Outcome, UnknownError, lock_lost
from lockd._hold import Hold, first_reason
from lockd._libraries import MYSQL, package_of

# How many chained exceptions to inspect. Libraries wrap the driver's error, and a failed rollback
# replaces it, but only a few times.
CAUSES_MAX = 8

# PostgreSQL's SQLSTATEs for a session that the fence terminated, and for a conflict on the fence's
# rows under REPEATABLE READ.
_POSTGRES_ENDED = ("57P01", "40001")
# Exception classes that indicate a closed PostgreSQL connection, since such an error has no
# SQLSTATE. psycopg raises `InternalError` if the server's fatal error is not the only result of a
# command such as COMMIT or ROLLBACK.
_POSTGRES_CLOSED = (
    "DatabaseError",
    "InterfaceError",
    "InternalClientError",
    "InternalError",
    "OperationalError",
)
# MySQL error codes with which the fence may end a writer: closed, changed since last read,
# interrupted, killed, server gone, and lost during a query.
_MYSQL_ENDED = (0, 1020, 1317, 1927, 2006, 2013)
_MYSQL_REFUSED = 1644
_MYSQL = (*MYSQL, "asyncmy")

# The beginnings of the SQLSTATEs that leave the result of a COMMIT open: a broken connection, a
# shutdown, a system or internal error, "completion unknown", and a gateway without its server.
_POSTGRES_UNDECIDED = ("08", "57P", "58", "XX", "40003", "FN004")
# MySQL error codes with which a COMMIT reports a rollback: changed since last read, lock wait
# timeout, and deadlock.
_MYSQL_ROLLED_BACK = (1020, 1205, 1213)

# Matches a ticket or just its start, because Redis truncates the arguments that it quotes.
_TICKET = re.compile(r"\blk1\.[\w.-]+")


def is_stale(error: BaseException) -> bool:
    """Return whether the fence has refused a stale ticket (FN001)."""
    return any(map(_is_stale, _driver_errors(error)))


def is_misplaced(error: BaseException) -> bool:
    """Return whether the fence has refused tickets that come too late, or are too many (FN005)."""
    return any(sqlstate_of(it) == "FN005" or "(FN005)" in str(it) for it in _driver_errors(error))


def is_interruption(error: BaseException) -> bool:
    """Return whether an error comes from neither lockd nor a driver, as that of a signal does."""
    return not isinstance(error, Error) and next(_driver_errors(error), None) is None


def may_be_fence(error: BaseException) -> bool:
    """Return whether the error is one that a session gets when the fence ends it."""
    return any(map(_is_ended, _driver_errors(error)))


def outcome_of_failed_commit(error: BaseException) -> Outcome:
    """Return `ROLLED_BACK` only if the server has answered the COMMIT with a refusal."""
    if isinstance(error, Error):
        return error.outcome
    is_refused = any(map(_is_refused_commit, _driver_errors(error)))
    return Outcome.ROLLED_BACK if is_refused else Outcome.UNKNOWN


def no_gateway(database: str = "this database") -> NoGateway:
    return NoGateway(
        f"no gateway has accepted the lock's ticket, so nothing would fence the writes to "
        f"{database}: connect to a current lockd gateway instead of the database. If this is a "
        "replica, which may miss the previous holder's writes, read from the primary, or leave the "
        "locks with `with lockd.without_locks()`"
    )


def stopped_by_fence(holds: list[Hold], error: BaseException, outcome: Outcome) -> LockLost:
    names = ", ".join(dict.fromkeys(hold.name for hold in holds))
    what = "refused a stale ticket" if is_stale(error) else "ended the session of an earlier holder"
    message = f"lock {names}: the fence has {what}, because the lock was lost"
    return lock_lost(message, outcome, first_reason(holds))


def lock_lost_and_driver_error(hold: Hold, error: BaseException) -> BaseException:
    """Return a `LockLost` that handlers of the driver's exception class catch as well.

    A wrapped pool passes the driver's errors on, so the program may have such a handler around the
    lock's `with` block.
    """
    return _combine(stopped_by_fence([hold], error, hold.outcome_of_loss), error)


def unknown_commit(holds: list[Hold], error: BaseException) -> BaseException:
    """Return an `UnknownError` that handlers of the driver's exception class catch as well."""
    names = ", ".join(dict.fromkeys(hold.name for hold in holds))
    unknown = UnknownError(
        f"the commit under lock {names} was not confirmed and may have taken effect, so read the "
        "data before you repeat the work"
    )
    try:
        return _combine(unknown, error)
    except TypeError:
        # Some classes of extension modules cannot be combined with another base class.
        return unknown


def _combine(own: Error, error: BaseException) -> BaseException:
    """Return an exception that is an instance of the classes of both arguments."""
    kind: Any = type(type(own).__name__, (type(own), type(error)), {"__module__": "lockd"})
    # Set these attributes after creating the class, because asyncpg registers each class that is
    # created with a `sqlstate`.
    for name in ("sqlstate", "pgcode"):
        if hasattr(error, name):
            setattr(kind, name, getattr(error, name))
    kind.__str__ = lambda _: f"{own}: {error}"
    kind.__reduce__ = lambda _: own.__reduce__()
    both: BaseException = type(error).__new__(kind)
    both.args = error.args
    vars(both).update(vars(error) | vars(own), outcome=own.outcome)
    return both


@contextmanager
def hiding_tickets() -> Iterator[None]:
    """Remove tickets from a library's errors, which may quote a statement and its parameters.

    This also clears the driver's local variables, which crash reporters record.
    """
    try:
        yield
    except Exception as error:
        for found in _driver_errors(error):
            traceback.clear_frames(found.__traceback__)
            found.args = _hide(found.args)
        raise


def _hide(value: Any) -> Any:
    if isinstance(value, str) and _TICKET.search(value):
        return _TICKET.sub("<hidden>", value)
    if type(value) is tuple:
        return tuple(map(_hide, value))
    return value


def _driver_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and its causes, as long as they come from a library or its socket."""
    found: BaseException | None = error
    for _ in range(CAUSES_MAX):
        if found is None or isinstance(found, Error):
            return
        if _package(found) is None and not isinstance(found, ConnectionError):
            return
        yield found
        found = found.__cause__ or found.__context__


def _is_stale(error: BaseException) -> bool:
    package = _package(error)
    if package == "redis":
        return "FENCED FN001" in str(error)
    if package in _MYSQL:
        # These drivers drop the SQLSTATE.
        return error.args[:1] == (_MYSQL_REFUSED,) and "(FN001)" in str(error)
    return sqlstate_of(error) == "FN001"


def _is_ended(error: BaseException) -> bool:
    package, kind = _package(error), type(error).__name__
    if package == "redis":
        return kind in ("ConnectionError", "WatchError") or "UNBLOCKED" in str(error)
    if package in _MYSQL:
        return bool(error.args) and error.args[0] in _MYSQL_ENDED
    if package in ("django", "sqlalchemy"):
        # Django and SQLAlchemy only wrap the driver's error, which is checked next as the cause.
        return False
    if sqlstate := sqlstate_of(error):
        return sqlstate in _POSTGRES_ENDED or sqlstate.startswith("08")
    return isinstance(error, ConnectionError) or kind in _POSTGRES_CLOSED


def _is_refused_commit(error: BaseException) -> bool:
    if _package(error) in _MYSQL:
        return bool(error.args) and error.args[0] in _MYSQL_ROLLED_BACK
    if sqlstate := sqlstate_of(error):
        return not sqlstate.startswith(_POSTGRES_UNDECIDED)
    return type(error).__name__ == "IntegrityError"


def sqlstate_of(error: BaseException) -> str | None:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def _package(error: BaseException) -> str | None:
    """Return the library of an error, including the drivers that work only below SQLAlchemy."""
    own = type(error).__module__.partition(".")[0]
    return own if own in _MYSQL else package_of(error)
