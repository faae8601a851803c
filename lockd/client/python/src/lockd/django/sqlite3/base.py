"""The fenced backend for SQLite, for the locks of a test cell."""

from django.db.backends.sqlite3 import base  # type: ignore[import-untyped]

from lockd.django import FenceMixin


class DatabaseWrapper(FenceMixin, base.DatabaseWrapper):  # type: ignore[misc]
    pass
