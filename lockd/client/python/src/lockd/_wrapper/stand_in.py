"""The base of the proxies that fence or refuse each method with which a driver sends SQL."""

from __future__ import annotations

import functools
import inspect
from typing import TYPE_CHECKING, Any

from lockd._proxy import Proxy
from lockd._wrapper.fence import cannot_fence

if TYPE_CHECKING:
    from collections.abc import Callable

    from lockd._wrapper.fence import Fence
    from lockd._wrapper.statements import Kind

# The methods of these drivers accept a proxy as `self`, unlike those of a C extension.
_ACCEPT_PROXIES = {"asyncpg", "psycopg", "pymysql"}
_OTHERS = {"MySQLdb", "aiomysql", "aiosqlite", "asyncmy", "psycopg2", "sqlalchemy", "sqlite3"}


class StandIn(Proxy):
    """Stands in for a connection or cursor, whose class may be the program's own subclass.

    A method that the subclass adds gets this proxy as `self`, so that its calls are fenced. If the
    driver does not allow that, the method is refused under a lock.
    """

    lockd_fence: Fence

    def __getattr__(self, name: str) -> Any:
        value = super().__getattr__(name)
        if not callable(value) or isinstance(value, type):
            return value
        kind = self.__class__
        added = _added_method(kind, name)
        if added is None or name in getattr(self.lockd_target, "__dict__", ()):
            what = self.lockd_refusal(name) if _is_drivers_method(kind, name) else None
        elif _accepts_proxy(kind):
            return added.__get__(self, kind)
        else:
            what = f"the method `{name}` of {kind.__name__} (call the driver's own methods instead)"
        if what is None:
            return value

        def call(*arguments: object, **options: object) -> object:
            if self.lockd_fence.is_needed():
                raise cannot_fence(what)
            return value(*arguments, **options)

        return call

    def lockd_refusal(self, name: str) -> str | None:
        """Describe a method of the driver for the error, if it must not run under a lock."""
        if name.startswith("_") and _accepts_proxy(self.__class__):
            return (
                f"the driver's internal method `{name}` (in a method that you add to "
                f"{self.__class__.__name__}, replace `super()` with `self`)"
            )
        return None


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


class _Method:
    """A computed attribute that an instance can override, unlike a `property`."""

    def __init__(self, bind: Callable[[Any], object]) -> None:
        self._bind = bind

    def __get__(self, owner: object, _: object = None) -> object:
        return self if owner is None else self._bind(owner)


@functools.lru_cache
def _added_method(kind: type, name: str) -> Any:
    member = inspect.getattr_static(kind, name, None)
    is_method = hasattr(member, "__get__") and not inspect.isdatadescriptor(member)
    return member if is_method and not _is_drivers_method(kind, name) else None


@functools.lru_cache
def _is_drivers_method(kind: type, name: str) -> bool:
    bases = [it for it in kind.__mro__ if _package(it) in _ACCEPT_PROXIES | _OTHERS]
    return any(callable(getattr(it, name, None)) for it in bases)


def _accepts_proxy(kind: type) -> bool:
    return any(_package(it) in _ACCEPT_PROXIES for it in kind.__mro__)


def _package(kind: type) -> str:
    return kind.__module__.partition(".")[0]
