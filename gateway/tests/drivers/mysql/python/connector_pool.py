"""MySQL's own connector: statements that the server prepares, and its pool, which resets sessions."""

from mysql import connector
from mysql.connector.pooling import MySQLConnectionPool

from bed import LOGIN, NEWER_USER, USER, report

UPDATE = "UPDATE orders SET v = %s WHERE id = 1"


def write(conn, value):
    with conn.cursor(prepared=True) as cursor:
        for number in range(3):
            cursor.execute("SELECT ? + 1", (number,))
            assert cursor.fetchall() == [(number + 1,)]
        cursor.execute(UPDATE, (value,))
    conn.commit()


# A start-up ticket does not fit: the pure connector limits all attributes to 255 bytes.
# The default name of a pool contains the user name, and may not contain a `~`.
pool = MySQLConnectionPool(pool_name="job", pool_size=1, user=USER, **LOGIN)
# The pool resets a returned connection, which keeps the lock of its login.
for value in ("by the pool", "after a reset"):
    with pool.get_connection() as conn:
        write(conn, value)
holder = pool.get_connection()
with holder.cursor() as cursor:
    cursor.execute(UPDATE, ("with a plain cursor",))
    holder.commit()
    connector.connect(user=NEWER_USER, **LOGIN).close()
    try:
        cursor.execute(UPDATE, ("late",))
        raise AssertionError("a stale write")
    except connector.Error as error:
        report("mysql-connector-python", connector.__version__, error, error.sqlstate)
