"""Distributed locks, with which a database can refuse the writes of a late holder.

    import lockd

    client = lockd.Client()
    lockd.fence(engine)  # a SQLAlchemy engine that connects to a lockd gateway
    with client.lock("orders/42", wait=5):
        ...  # the engine's transactions are refused once a newer holder has presented its ticket

A wrapped pool runs a statement only under a lock or inside `without_locks`, and refuses all others
with `NoLock`. A pool that is not wrapped is not fenced, and neither is work under a shared lock.

Methods that wait have an async twin whose name begins with `a`; `with` and `async with` take the
same locks.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from lockd._acquisition import Acquisition
from lockd._client import Client, connect
from lockd._context import without_locks
from lockd._election import Election, Leader
from lockd._errors import (
    Deadlock,
    DefiniteError,
    Error,
    InvalidArgument,
    LockLost,
    NoGateway,
    NoLock,
    NotAvailable,
    Outcome,
    Reason,
    RetryError,
    TimedOut,
    UnknownError,
)
from lockd._fence import fence
from lockd._fenced import Fenced
from lockd._lock import Lock
from lockd._lost import Lost
from lockd._who import Holder, Waiter, Who

__all__ = [
    "Acquisition",
    "Client",
    "Deadlock",
    "DefiniteError",
    "Election",
    "Error",
    "Fenced",
    "Holder",
    "InvalidArgument",
    "Leader",
    "Lock",
    "LockLost",
    "Lost",
    "NoGateway",
    "NoLock",
    "NotAvailable",
    "Outcome",
    "Reason",
    "RetryError",
    "TimedOut",
    "UnknownError",
    "Waiter",
    "Who",
    "connect",
    "fence",
    "without_locks",
]

if TYPE_CHECKING:
    from lockd import testing as testing
else:

    def __getattr__(name: str) -> object:
        # `lockd.testing` is imported only at its first use, because it imports pytest.
        if name == "testing":
            return import_module("lockd.testing")
        raise AttributeError(f"module 'lockd' has no attribute {name!r}")
