"""The value `lockd.django.sqlite3` of Django's setting `ENGINE`."""
