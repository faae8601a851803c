"""Tells whether the running code belongs to the same request as an earlier call.

A thread does not identify a request, because a pool's thread serves the next request while a
generator keeps the previous one's block open. A context does not identify one either, because
concurrent tasks inherit it. So both have to match.
"""

from collections.abc import Iterator
from contextvars import ContextVar

from lockd._waiting import current_actor

_SCOPES: ContextVar[tuple[Scope, ...]] = ContextVar("lockd_scopes", default=())


class Scope:
    """Covers the code that runs in the current context and thread or task, until `close`."""

    def __init__(self, subject: object) -> None:
        self.subject: object = subject
        self.actor: object = current_actor()
        _SCOPES.set((*(it for it in _SCOPES.get() if it.actor is not None), self))

    def is_inherited(self) -> bool:
        """Return whether the running code is in this scope, or in a task that began in it."""
        return self.actor is not None and self in _SCOPES.get()

    def is_current(self) -> bool:
        return self.actor is current_actor() and self in _SCOPES.get()

    def close(self) -> None:
        # The variable cannot be reset, because a scope may end in another context than it began.
        self.subject = self.actor = None


def current_subjects() -> Iterator[object]:
    """Yield the subjects of the scopes that cover the running code, the innermost first."""
    return (scope.subject for scope in reversed(_SCOPES.get()) if scope.is_current())
