"""Tells the members that a program defines in a subclass from those of the driver's classes."""

import inspect
import re
from types import MemberDescriptorType
from typing import Any

# The methods of these drivers accept a proxy as `self`, unlike those of a C extension.
_ACCEPT_PROXIES = {"asyncpg", "psycopg", "pymysql"}
_DRIVERS = _ACCEPT_PROXIES | {"MySQLdb", "_mysql", "aiomysql", "aiosqlite", "asyncmy", "psycopg2"}

# The names of public methods, and of the special methods with which a program uses an object.
PUBLIC = re.compile("[a-z].*|__(a?(enter|exit|iter|next)|call|contains|[gs]etitem|len)__")
_WITHOUT_SELF = (classmethod, staticmethod, MemberDescriptorType)


def driver_classes(kind: type) -> tuple[type, ...]:
    return tuple(it for it in kind.__mro__ if _package(it) in _DRIVERS)


def accepts_proxy(kind: type) -> bool:
    return any(_package(it) in _ACCEPT_PROXIES for it in kind.__mro__)


def driver_members(kind: type) -> dict[str, Any]:
    """Return the members that the class would have without the program's subclasses."""
    return {name: it for base in reversed(driver_classes(kind)) for name, it in vars(base).items()}


def program_members(kind: type) -> dict[str, Any]:
    """Return the methods and properties that the program adds, and its public overrides."""
    inherited, found = driver_members(kind), {}
    for name in dir(kind) if inherited else ():
        member = inspect.getattr_static(kind, name, None)
        is_code = hasattr(member, "__get__") and not isinstance(member, _WITHOUT_SELF)
        is_internal = not PUBLIC.fullmatch(name) and (name in inherited or name.startswith("__"))
        if is_code and not is_internal and member is not inherited.get(name):
            found[name] = member
    return found


def _package(kind: type) -> str:
    return kind.__module__.partition(".")[0]
