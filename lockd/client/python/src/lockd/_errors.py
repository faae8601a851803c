"""A class for each kind of error, and some for specific errors that programs catch."""

import enum


class Outcome(enum.Enum):
    """The state of the fenced work after an error."""

    # No fenced work was committed, so that work can be repeated. Unfenced writes may remain.
    ROLLED_BACK = "rolled-back"
    # A transaction under the lock has committed, but it may have been only a read. Check the data
    # before you repeat or drop the work.
    COMMITTED = "committed"
    # The work may have been committed. Read the data before you repeat it.
    UNKNOWN = "unknown"


class Reason(enum.Enum):
    """The cause of a lock's loss."""

    # The session was not renewed before its deadline.
    LEASE_RAN_OUT = "lease-ran-out"
    # The cell has ended the session.
    SESSION_ENDED = "session-ended"
    # An operator has broken the lock.
    BROKEN = "broken"
    # The client was closed, or the program is ending.
    CLOSED = "closed"
    # The cell refuses this client's certificate, so the session could not be renewed.
    CERTIFICATE_REFUSED = "certificate-refused"
    # The limit `at_most` has passed.
    HELD_TOO_LONG = "held-too-long"


class Error(Exception):
    """Any error of this package: a `DefiniteError`, a `RetryError` or an `UnknownError`."""

    outcome: Outcome = Outcome.ROLLED_BACK


class DefiniteError(Error):
    """The call failed, and would fail again until something changes, such as the lock's holder.

    Earlier work may have committed: see `outcome`.
    """


class RetryError(Error):
    """The call had no effect, and may be retried. For earlier work, see `outcome`."""


class UnknownError(Error):
    """The call may or may not have taken effect."""

    outcome = Outcome.UNKNOWN


class InvalidArgument(DefiniteError, ValueError):
    """An argument that is not allowed, such as the name of a lock."""


class NotAvailable(DefiniteError):
    """The lock is taken."""


class TimedOut(NotAvailable, TimeoutError):
    """The lock did not become free in time."""


class Deadlock(DefiniteError):
    """The wait would never have ended: owners wait for each other, or nothing can release."""


class NoGateway(DefiniteError):
    """The connection leads to the database itself, so nothing would fence its writes."""


class NoLock(DefiniteError):
    """A wrapped pool has refused a statement outside both a lock's block and `without_locks`.

    The statement was not run. The outcome is unknown, because lockd cannot tell to which job the
    statement belongs, and that job may have committed other work.
    """

    outcome = Outcome.UNKNOWN


class LockLost(DefiniteError):
    """The lock must not be relied on any more.

    `outcome` covers all fenced work in the `with` blocks that this error has left. `COMMITTED`
    may stand for a mere read, so check the data before you repeat or drop the work.
    """

    # `None` if the program has released the lock, or only the database has reported the loss.
    reason: Reason | None = None

    def __str__(self) -> str:
        return super().__str__() + _CONSEQUENCES[self.outcome]


_CONSEQUENCES = {
    Outcome.ROLLED_BACK: "; acquire the lock again before you continue",
    Outcome.COMMITTED: (
        "; the work up to the last commit stays committed, so repeat only the rest. That "
        "transaction may have been only a read: check the data before you repeat or drop the work"
    ),
    Outcome.UNKNOWN: "; the work may have taken effect, so read the data before you repeat it",
}


def lock_lost(message: str, outcome: Outcome, reason: Reason | None = None) -> LockLost:
    error = LockLost(message)
    error.outcome, error.reason = outcome, reason
    return error


def widen_outcome(error: BaseException, outcome: Outcome) -> None:
    """Make an error of this package cover the commits of a `with` block that it leaves."""
    if isinstance(error, Error) and error.outcome is Outcome.ROLLED_BACK:
        error.outcome = outcome
