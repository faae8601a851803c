"""Recognizes the supported database libraries, and refuses their unsupported versions."""

import re
from functools import lru_cache
from importlib import import_module

from lockd._errors import InvalidArgument

MYSQL = ("pymysql", "MySQLdb")

# `tests/requirements-lowest.txt` installs these versions.
LOWEST = {
    "asyncpg": (0, 32),
    "django": (5, 2),
    "psycopg": (3, 3),
    "psycopg_pool": (3, 1),
    "psycopg2": (2, 9),
    "pymysql": (1, 0),
    "redis": (4, 6),
    "sqlalchemy": (2, 0),
}


def package_of(value: object) -> str | None:
    """Return the supported library that the class of a connection or error comes from."""
    # Unlike `type`, `__class__` sees through the proxies of tracers.
    kind: type = value.__class__
    return _package_of_class(kind)


@lru_cache
def _package_of_class(kind: type) -> str | None:
    packages = (it.__module__.partition(".")[0] for it in kind.__mro__)
    return next((it for it in packages if it in LOWEST or it in MYSQL), None)


def require_supported(package: str | None) -> None:
    if package is None or package not in LOWEST:
        return
    # With lazy imports, the caller's `import` statement may not have loaded the package yet.
    module = import_module(package)
    # PyMySQL's `__version__` imitates that of mysqlclient.
    version = str(getattr(module, "VERSION", None) or module.__version__)
    found = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if found < LOWEST[package]:
        has, needs = (".".join(map(str, it)) for it in (found, LOWEST[package]))
        raise InvalidArgument(f"lockd cannot fence {package} {has}: upgrade it to {needs} or later")
