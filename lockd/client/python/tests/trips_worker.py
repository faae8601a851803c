"""A worker for `loadtest trips`, whose contract is in loadtest/README.md."""

import atexit
import sys
import time
from functools import cache

import redis
import sqlalchemy
from sqlalchemy.orm import sessionmaker

import lockd
import lockd.psycopg

LOCK = "orders/python"


def with_psycopg(url):
    pool = lockd.psycopg.ConnectionPool(url, min_size=1, open=True)
    atexit.register(pool.close)

    def write(lock, table, value):
        with lock.lend() if lock else lockd.without_locks(), pool.connection() as connection:
            connection.execute(f"UPDATE {table} SET state = %s WHERE id = 1", [value])

    return write


def with_sqlalchemy(url):
    url = url.replace("postgresql:", "postgresql+psycopg:").replace("mysql:", "mysql+pymysql:")
    sessions = sessionmaker(lockd.fence(sqlalchemy.create_engine(url)))

    def write(lock, table, value):
        update = sqlalchemy.text(f"UPDATE {table} SET state = :value WHERE id = 1")
        with lock.lend() if lock else lockd.without_locks(), sessions.begin() as session:
            session.execute(update, {"value": value})

    return write


def with_redis(url):
    client = redis.Redis.from_url(url)

    def write(lock, table, value):
        if lock:
            with lock.fenced(client) as bound:
                bound.set(f"{table}:1", value)
        else:
            client.set(f"{table}:1", value)

    return write


DRIVERS = {
    "python-psycopg": (with_psycopg, ["postgres"]),
    "python-sqlalchemy": (with_sqlalchemy, ["postgres", "mariadb"]),
    "python-redis": (with_redis, ["redis", "redis-data"]),
}


@cache
def connect(driver, url):
    return DRIVERS[driver][0](url)


def main():
    client = lockd.Client(sys.argv[1])
    lock = client.lock(LOCK).acquire()
    print(*(f"{kind}:{name}" for name, (_, kinds) in DRIVERS.items() for kind in kinds), flush=True)
    for line in sys.stdin:
        verb, *target = line.split()
        value = str(time.monotonic_ns())
        if verb == "relock":
            lock.release()
            lock = client.lock(LOCK).acquire()
        elif verb == "fenced":
            connect(*target)(lock, "orders", value)
        else:
            connect(*target)(None, "plain_orders", value)
        print("done", flush=True)
    lock.release()


if __name__ == "__main__":
    main()
