"""Shared by these programs: the gateway's address, and two successive holders of a lock."""

import os

LOGIN = {
    "host": os.environ["MYSQL_HOST"],
    "port": int(os.environ["MYSQL_PORT"]),
    "password": os.environ["MYSQL_PASSWORD"],
    "database": os.environ["MYSQL_DATABASE"],
}
USER = os.environ["MYSQL_LOGIN"]
NEWER_USER = os.environ["MYSQL_NEWER_LOGIN"]


def report(driver, version, error, code):
    """Print how a driver reports a refusal, for docs/clients/drivers.md."""
    assert code in ("FN001", 1644), (code, error)
    kind = f"{type(error).__module__}.{type(error).__qualname__}"
    print(f"{driver} {version}: {kind}, {code}: {str(error).splitlines()[0]}")
