"""Tells django-dbbackup which database is behind a wrapped `ENGINE`.

For an unknown engine, it saves only the tables of models. Showing it Django's own engine in the
connection's settings would not do: `dbrestore` refuses a backup whose engine is not the site's.
"""

from importlib import import_module


def register(engine: str, wrapper: type) -> None:
    """Give `engine` the connector of the backend that `wrapper` extends, unless it has one."""
    apps = import_module("django.conf").settings.INSTALLED_APPS
    if not any(app.partition(".")[0] == "dbbackup" for app in apps):
        return
    connectors = import_module("dbbackup.db.base").CONNECTOR_MAPPING
    for base in wrapper.__mro__:
        if connector := connectors.get(base.__module__.removesuffix(".base")):
            connectors.setdefault(engine, connector)
            return
