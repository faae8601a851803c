"""A class for each kind of error, and some for specific errors that programs catch."""


class Error(Exception):
    """Any error of this package: a `DefiniteError`, a `RetryError` or an `UnknownError`."""


class DefiniteError(Error):
    """It was not done, and would fail the same way again."""


class RetryError(Error):
    """It was not done, and may be tried again."""


class UnknownError(Error):
    """It may have been done or not."""


class InvalidArgument(DefiniteError, ValueError):
    """An argument that is not allowed, such as the name of a lock."""


class NotAvailable(DefiniteError):
    """The lock is taken."""


class TimedOut(NotAvailable, TimeoutError):
    """The lock did not become free in time."""


class Deadlock(DefiniteError):
    """The wait would never have ended: its owners wait for each other."""


class NoGateway(DefiniteError):
    """The connection leads to the database itself, so nothing would fence its writes."""


class LockLost(DefiniteError):
    """The lock must not be relied on any more."""
