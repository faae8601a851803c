"""The fenced backend for PostgreSQL."""

from django.db.backends.postgresql import base  # type: ignore[import-untyped]

from lockd.django import FenceMixin


class DatabaseWrapper(FenceMixin, base.DatabaseWrapper):  # type: ignore[misc]
    pass
