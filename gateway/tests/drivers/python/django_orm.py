"""Django: a model, a transaction, a connection that is kept."""

import django
from django.conf import settings
from django.db import DatabaseError, connection, models, transaction

from bed import DATABASE, HOST, NEWER, PASSWORD, PORT, TICKET, USER, report

postgres = {"ENGINE": "django.db.backends.postgresql", "NAME": DATABASE, "CONN_MAX_AGE": None}
login = {"HOST": HOST, "PORT": PORT, "USER": USER, "PASSWORD": PASSWORD}
settings.configure(DATABASES={"default": postgres | login})
django.setup()


class Order(models.Model):
    v = models.TextField()

    class Meta:
        app_label, db_table, managed = "shop", "orders", False


@transaction.atomic
def write(ticket: str, value: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT set_config('fence.ticket', %s, true)", [ticket])
    order = Order.objects.select_for_update().get(id=1)
    order.v = value
    order.save()


write(TICKET, "by Django")
write(NEWER, "by the successor")
try:
    write(TICKET, "late")
    raise AssertionError("a stale write")
except DatabaseError as error:
    report("Django", django.__version__, error, error.__cause__.sqlstate)
