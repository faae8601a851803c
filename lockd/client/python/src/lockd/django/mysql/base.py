"""The fenced backend for MariaDB and MySQL."""

from django.db.backends.mysql import base  # type: ignore[import-untyped]

from lockd.django import FenceMixin


class DatabaseWrapper(FenceMixin, base.DatabaseWrapper):  # type: ignore[misc]
    pass
