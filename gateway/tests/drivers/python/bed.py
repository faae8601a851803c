"""Shared by these programs: the ticket of a lock holder, and that of its successor."""

import os

TICKET = os.environ["TICKET"]
NEWER = os.environ["NEWER_TICKET"]
HOST, PORT = os.environ["PGHOST"], int(os.environ["PGPORT"])
USER, PASSWORD = os.environ["PGUSER"], os.environ["PGPASSWORD"]
DATABASE = os.environ["PGDATABASE"]

PRESENT = f"SET LOCAL fence.ticket = '{TICKET}'"


def report(driver, version, error, code):
    """Print how a driver reports a refusal, for docs/clients/drivers.md."""
    assert code == "FN001", (code, error)
    kind = f"{type(error).__module__}.{type(error).__qualname__}"
    print(f"{driver} {version}: {kind}, {code}: {str(error).splitlines()[0]}")
