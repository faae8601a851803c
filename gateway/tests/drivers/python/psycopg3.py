"""psycopg 3: prepared statements, pipeline mode, COPY, notifications, cancelling, the pool."""

import psycopg
from psycopg_pool import ConnectionPool

from bed import NEWER, PRESENT, TICKET, report

UPDATE = "UPDATE orders SET v = %s WHERE id = 1"

with psycopg.connect("", autocommit=True, options=f"-c fence.ticket={TICKET}") as conn:
    with conn.transaction():
        for number in range(8):  # prepared by the server from the sixth on
            assert conn.execute("SELECT %s::int + 1", [number]).fetchone() == (number + 1,)
        conn.execute(UPDATE, ["by psycopg"], prepare=True)
    with conn.pipeline():
        answers = [conn.execute("SELECT %s::int", [number]) for number in range(50)]
        conn.execute(UPDATE, ["in a pipeline"])
    assert [answer.fetchone()[0] for answer in answers] == list(range(50))
    with conn.cursor().copy("COPY orders (id, v) FROM STDIN") as copy:
        for number in range(1000, 2000):
            copy.write_row((number, "copied"))
    with conn.cursor().copy("COPY orders (id) TO STDOUT") as copy:
        assert sum(1 for _ in copy.rows()) >= 1000
    conn.execute("LISTEN news")
    conn.execute("NOTIFY news, 'hello'")
    assert next(conn.notifies(timeout=10)).payload == "hello"
    with conn.transaction(), conn.cursor("named") as cursor:
        cursor.execute("SELECT id FROM orders ORDER BY id")
        assert len(cursor.fetchmany(10)) == 10
    conn.execute("SET statement_timeout = 100")
    try:
        conn.execute("SELECT pg_sleep(60)")
        raise AssertionError("no timeout")
    except psycopg.errors.QueryCanceled:
        conn.execute("RESET statement_timeout")

with ConnectionPool(min_size=1, max_size=1) as pool:
    for _ in range(3):
        with pool.connection() as conn:
            conn.execute(PRESENT)
            conn.execute(UPDATE, ["by the pool"])
    psycopg.connect("", options=f"-c fence.ticket={NEWER}").close()
    try:
        with pool.connection() as conn:
            conn.execute(PRESENT)
            conn.execute(UPDATE, ["late"])
        raise AssertionError("a stale write")
    except psycopg.Error as error:
        report("psycopg", psycopg.__version__, error, error.sqlstate)
