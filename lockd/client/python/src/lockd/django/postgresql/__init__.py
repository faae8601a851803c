"""The value `lockd.django.postgresql` of Django's setting `ENGINE`."""
