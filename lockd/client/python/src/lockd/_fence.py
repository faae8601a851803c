"""`lockd.fence(engine)`, which imports SQLAlchemy only when it is called."""

from importlib import import_module

from lockd._libraries import package_of
from lockd._options import flag


def fence[T](engine: T, *, strict: bool = True) -> T:
    """Make each transaction of a SQLAlchemy engine present the tickets of its caller's locks.

    Changes the engine, and returns it. The engine must connect to a gateway. It refuses a statement
    outside both a lock's block and `without_locks` with `NoLock`. With `strict=False`, it treats
    all work as if it were inside `without_locks`, so work that has lost its lock's context runs
    unfenced.

    Call this while none of the engine's connections is in use. The driver can be psycopg, psycopg2,
    asyncpg, mysqlclient, PyMySQL, asyncmy or aiomysql.

    A psycopg2 connection from your own `creator`, or from before this call, gets a proxy. C
    functions such as `quote_ident` reject the proxy, so pass them a cursor. As without lockd, a
    signal handler's exception during a statement can break the connection.
    """
    if package_of(engine) != "sqlalchemy":
        raise TypeError(
            f"`lockd.fence` takes a SQLAlchemy engine, not {type(engine)}. For Django, set the "
            'ENGINE to "lockd.django.postgresql" or "lockd.django.mysql". For psycopg, import '
            "`ConnectionPool` or `AsyncConnectionPool` from `lockd.psycopg`. For asyncpg and "
            "redis-py, use `lock.fenced`"
        )
    import_module("lockd._wrapper.sqlalchemy").install(engine, strict=flag("strict", strict))
    return engine
