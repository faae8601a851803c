"""Refuses the versions of database libraries that the adapters were not written for."""

from __future__ import annotations

import re
import sys
from typing import Any

from lockd._errors import InvalidArgument

# `tests/requirements-lowest.txt` installs these versions.
LOWEST = {
    "asyncpg": (0, 29),
    "django": (4, 2),
    "psycopg": (3, 1),
    "psycopg_pool": (3, 1),
    "psycopg2": (2, 9),
    "pymysql": (1, 0),
    "redis": (4, 6),
    "sqlalchemy": (2, 0),
}


def require_supported(package: str | None) -> None:
    if package is None or package not in LOWEST:
        return
    module = sys.modules[package]
    # PyMySQL's `__version__` imitates that of mysqlclient.
    version = str(getattr(module, "VERSION", None) or module.__version__)
    found = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if found < LOWEST[package]:
        has, needs = (".".join(map(str, it)) for it in (found, LOWEST[package]))
        raise InvalidArgument(f"lockd cannot fence {package} {has}: upgrade it to {needs} or later")


def private_field(owner: object, name: str) -> Any:
    """Read a field that `fenced` needs and that its library does not promise."""
    if not hasattr(owner, name):
        raise InvalidArgument(
            f"`fenced` does not support this version of {type(owner)}, which has no `{name}`: "
            "upgrade lockd, or use a wrapped pool"
        )
    return getattr(owner, name)
