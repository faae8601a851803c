"""The value `lockd.django.mysql` of Django's setting `ENGINE`."""
