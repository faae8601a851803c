"""The base of the proxies that fence or refuse each method with which a driver sends SQL."""

import inspect
import re
from collections.abc import Callable
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any

from lockd._coroutines import run
from lockd._errors import InvalidArgument, NoLock
from lockd._proxy import Proxy
from lockd._wrapper.subclasses import (
    PUBLIC,
    accepts_proxy,
    driver_classes,
    driver_members,
    program_members,
)
lazy from lockd._wrapper.fence import Fence
lazy from lockd._wrapper.statements import Kind

# The methods that send the program's statements, or may commit them.
SENDING = re.compile("autocommit|begin|callproc|commit|copy.*|execute.*|query")


class StandIn(Proxy):
    """Stands in for a connection or cursor, whose class may be the program's own subclass.

    The code of such a subclass runs above the fence: its `self` is this proxy, and its `super()`
    leads to this class's methods. With a driver that rejects a proxy as `self`, that code runs on
    the bare object, and is refused under a lock.
    """

    lockd_fence: Fence
    # The names of the target's methods that come from the driver.
    lockd_methods: frozenset[str]

    # The driver's versions of the methods that the program's subclass overrides.
    lockd_overridden: dict[str, Any]
    # The target, without the overrides that have already run above the fence.
    lockd_driver: Any

    def __new__(cls, target: object, *_: object, **__: object) -> Any:
        own: type = cls
        kind: type = target.__class__
        return object.__new__(_class_for(own, kind))

    def __init__(self, target: object, **own: object) -> None:
        driver = _without(self.lockd_overridden, target) if self.lockd_overridden else target
        vars(self).update(own, lockd_target=target, lockd_driver=driver)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.lockd_driver, name)
        what = name in self.lockd_methods and self.lockd_refusal(name)
        return _refusing(self.lockd_fence, what, value) if what else value

    def lockd_refusal(self, name: str) -> str | None:
        """Describe a method of the driver for the error, if it must not run under a lock."""
        if name.startswith("_") and accepts_proxy(self.__class__):
            kind = self.__class__.__name__
            return f"a call from {kind} that names its base class (use `super()` there)"
        return None


def statement_in(arguments: tuple[object, ...], options: dict[str, object]) -> object:
    names = ("query", "sql", "operation", "statement", "command")
    return arguments[0] if arguments else next((options[it] for it in names if it in options), None)


def forwarded(name: str) -> Any:
    """Define a harmless attribute that is read too often for the detour through `__getattr__`."""
    return property(attrgetter(f"lockd_driver.{name}"))


def sending(name: str, kind: Kind | None = None) -> Any:
    """Define a proxy's method that sends its first argument, or else a statement of `kind`.

    The method is looked up at each use, so that a proxy lacks the methods that its target lacks.
    """

    def bind(self: Any) -> Callable[..., Any]:
        method = getattr(self.lockd_driver, name)

        def send(*arguments: object, **options: object) -> object:
            statement = kind or statement_in(arguments, options)
            call = self.lockd_fence.call(statement, is_batch=name == "executemany")
            result = call.run(lambda: method(*arguments, **options))
            return self if result is self.lockd_target else result

        return send

    return _Method(bind)


def sending_async(name: str, kind: Kind | None = None) -> Any:
    async def send(self: Any, *arguments: object, **options: object) -> object:
        statement = kind or statement_in(arguments, options)
        call = self.lockd_fence.call(statement, is_batch=name == "executemany")
        result = await call.run_async(
            lambda: getattr(self.lockd_driver, name)(*arguments, **options)
        )
        return self if result is self.lockd_target else result

    return send


class _Method:
    """A computed attribute that an instance can override, unlike a `property`."""

    def __init__(self, bind: Callable[[Any], object]) -> None:
        self._bind = bind

    def __get__(self, owner: object, _: object = None) -> object:
        return self if owner is None else self._bind(owner)


def _refusing(fence: Fence, what: str, method: Any, *, rolls_back: bool = False) -> Any:
    def call(*arguments: object, **options: object) -> object:
        try:
            fence.bypass(what)
        except InvalidArgument, NoLock:
            if rolls_back:
                run(fence.roll_back(is_short=False))
            raise
        return method(*arguments, **options)

    return call


@lru_cache
def _class_for(own: type, kind: type) -> type:
    """Return the subclass of the stand-in `own` for a target of the class `kind`."""
    inherited, members = driver_members(kind), program_members(kind)
    methods = frozenset(name for name, it in inherited.items() if inspect.isroutine(it))
    namespace: dict[str, Any] = {"lockd_methods": methods, "lockd_overridden": {}}
    if not accepts_proxy(kind):
        for name, member in members.items():
            if name not in inherited or SENDING.fullmatch(name):
                namespace[name] = _Method(partial(_refused_member, own, name, member))
    elif members:
        # `super().execute()` in the program's subclass must reach the fenced `execute`. Python
        # searches the bases of the proxy's `__class__`, so that attribute returns a class with the
        # fenced methods between the program's classes and the driver's.
        fenced = {it: _Method(partial(_fenced, own, it)) for it in methods if PUBLIC.fullmatch(it)}
        reported = type(kind.__name__, (kind, type("Fenced", driver_classes(kind), fenced)), {})
        namespace |= {it: _Method(partial(_member, it, members[it])) for it in members}
        namespace["__class__"] = property(lambda _: reported)
        namespace["lockd_overridden"] = {it: inherited[it] for it in members if it in methods}
    return type(own.__name__, (own,), namespace)


def _without(overridden: dict[str, Any], target: object) -> Proxy:
    kind = target.__class__
    return Proxy(target, **{name: it.__get__(target, kind) for name, it in overridden.items()})


def _fenced(own: type, name: str, stand_in: StandIn) -> Any:
    """Return the attribute that the stand-in would have without the program's subclass."""
    member = inspect.getattr_static(own, name, None)
    return member.__get__(stand_in, own) if member else stand_in.__getattr__(name)


def _member(name: str, member: Any, stand_in: StandIn) -> object:
    target = stand_in.lockd_target
    if name in getattr(target, "__dict__", ()):
        return getattr(target, name)
    value = member.__get__(stand_in, target.__class__)
    if name in vars(stand_in):
        # A `cached_property` has stored its value on the proxy. Move it to the driver's object,
        # because the next checkout from the pool gets a new proxy.
        setattr(target, name, vars(stand_in).pop(name))
    return value


def _refused_member(own: type, name: str, member: object, stand_in: StandIn) -> object:
    what = f"`{stand_in.__class__.__name__}.{name}` (move its code to a function outside the class)"
    fence = stand_in.lockd_fence
    if not callable(member):
        fence.bypass(what)
        return _fenced(own, name, stand_in)
    # SQLAlchemy does not roll back after a failed commit.
    rolls_back = name == "commit" and not fence.wire.is_async
    return _refusing(fence, what, _fenced(own, name, stand_in), rolls_back=rolls_back)
