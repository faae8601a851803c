"""MySQL's own connector: statements that the server prepares, and its pool, which resets sessions."""

from mysql import connector
from mysql.connector.pooling import MySQLConnectionPool

from bed import LOGIN, NEWER, TICKET, report

UPDATE = "UPDATE orders SET v = %s WHERE id = 1"


def write(conn, value):
    with conn.cursor(prepared=True) as cursor:
        for number in range(3):
            cursor.execute("SELECT ? + 1", (number,))
            assert cursor.fetchall() == [(number + 1,)]
        cursor.execute(UPDATE, (value,))
    conn.commit()


pool = MySQLConnectionPool(pool_size=1, conn_attrs={"fence_ticket": TICKET}, **LOGIN)
# The pool resets a returned connection, which keeps its start-up ticket.
for value in ("by the pool", "after a reset"):
    with pool.get_connection() as conn:
        write(conn, value)
with pool.get_connection().cursor() as cursor:
    connector.connect(conn_attrs={"fence_ticket": NEWER}, **LOGIN).close()
    try:
        cursor.execute(UPDATE, ("late",))
        raise AssertionError("a stale write")
    except connector.Error as error:
        report("mysql-connector-python", connector.__version__, error, error.sqlstate)
