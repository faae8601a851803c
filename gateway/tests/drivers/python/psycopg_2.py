"""psycopg2: its transactions, the pool, COPY, cancelling."""

import io
import threading

import psycopg2
from psycopg2.extensions import QueryCanceledError
from psycopg2.pool import SimpleConnectionPool

from bed import NEWER, PRESENT, TICKET, report

pool = SimpleConnectionPool(1, 1, "", options=f"-c fence.ticket={TICKET}")
for number in range(3):
    conn = pool.getconn()
    with conn, conn.cursor() as cursor:
        cursor.execute("UPDATE orders SET v = %s WHERE id = 1", ["by psycopg2"])
        cursor.copy_expert("COPY orders (id, v) FROM STDIN", io.StringIO(f"{300 + number}\tx\n"))
    pool.putconn(conn)

conn = pool.getconn()
with conn, conn.cursor("named") as cursor:
    cursor.execute("SELECT id FROM orders")
    assert len(cursor.fetchall()) >= 5
threading.Timer(0.3, conn.cancel).start()
try:
    with conn, conn.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(60)")
    raise AssertionError("not cancelled")
except QueryCanceledError:
    pass

psycopg2.connect("", options=f"-c fence.ticket={NEWER}").close()
try:
    with conn, conn.cursor() as cursor:
        cursor.execute("UPDATE orders SET v = 'late' WHERE id = 1")
    raise AssertionError("a stale write")
except (psycopg2.OperationalError, psycopg2.InterfaceError):
    assert conn.closed

# psycopg2 has no SQLSTATE for a refused login, so take the refusal of a transaction's ticket.
try:
    with psycopg2.connect("") as conn, conn.cursor() as cursor:
        cursor.execute(PRESENT)
    raise AssertionError("a stale ticket")
except psycopg2.Error as error:
    report("psycopg2", psycopg2.__version__.split()[0], error, error.pgcode)
