"""PyMySQL: transactions, many rows at once, a cursor that does not buffer, several results."""

import pymysql
from pymysql.cursors import SSCursor

from bed import LOGIN, NEWER_USER, USER, report

UPDATE = "UPDATE orders SET v = %s WHERE id = 1"


def connect(user):
    return pymysql.connect(user=user, **LOGIN)


with connect(USER) as conn:
    with conn.cursor() as cursor:
        cursor.execute(UPDATE, ["by PyMySQL"])
        cursor.executemany("INSERT INTO orders (id, v) VALUES (%s, %s)", [(n, "x") for n in range(100, 900)])
        conn.commit()
        cursor.execute(UPDATE, ["never"])
        conn.rollback()
        cursor.callproc("two_results")
        assert cursor.fetchall() == ((1,),) and cursor.nextset() and cursor.fetchall() == ((2,),)
    with conn.cursor(SSCursor) as cursor:
        cursor.execute("SELECT id, v FROM orders")
        assert sum(1 for _ in cursor) >= 800
    conn.commit()
    connect(NEWER_USER).close()
    try:
        with conn.cursor() as cursor:
            cursor.execute(UPDATE, ["late"])
        raise AssertionError("a stale write")
    except pymysql.Error as error:
        report("PyMySQL", pymysql.VERSION_STRING, error, error.args[0])
