"""Subclasses of the drivers, and objects that are older than the lock, cannot bypass a wrapper.

The table `writes` is guarded, so each stored row had a ticket.
"""

import asyncio
import re
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import cached_property
from operator import attrgetter

import aiomysql
import asyncmy
import asyncpg
import MySQLdb.connections
import psycopg
import psycopg2.extras
import psycopg2.sql
import pymysql
import pytest
import sqlalchemy.ext.asyncio
import wrapped_libraries as wrapped
from libraries import PATIENCE, connect_mariadb, conninfo, written
from orders import insert, order, server  # noqa: F401

import lockd
import lockd.psycopg
from lockd._wrapper import drivers

# The fixtures above are parameters of the tests below.
# ruff: noqa: F811

# The drivers' methods that neither start a statement of the program nor commit.
HARMLESS = re.compile(
    r"""(add|remove)_\w*(handler|listener|logger) | (get|is|set)_\w+ | \w+_password_auth
    | affected_rows | cancel(_safe)? | cast | character_set_name | close | ensure_closed
    | escape(_string)? | export | fileno | insert_id | isexecuting | kill | literal | mogrify
    | next_result | nextset | notifies | pipeline | poll | query_logger | read(_packet)?
    | reload_schema_state | reset_type_codec | scroll | seek | select_db | setinputsizes
    | setoutputsizes? | show_warnings | tell | terminate | thread_id | tpc_(begin|prepare|recover)
    | xid""",
    re.VERBOSE,
)
FETCHES = {"fetchall", "fetchmany", "fetchone"}


def unreviewed(value):
    """Return the driver's methods that the wrapper neither overrides nor refuses."""
    classes = [vars(it) for it in type(value).__mro__ if "lockd." in it.__module__]
    own = {name for it in classes for name, member in it.items() if not is_forwarded(member)}
    refusal = getattr(value, "lockd_refusal", lambda _: None)
    kind = value.__class__
    methods = {it for it in dir(kind) if it[0].islower() and callable(getattr(kind, it))}
    return {it for it in methods - own if not (HARMLESS.fullmatch(it) or refusal(it))}


def is_forwarded(member):
    return isinstance(member, property) and isinstance(member.fget, attrgetter)


def refused():
    return pytest.raises(lockd.InvalidArgument, match="without_locks")


@contextmanager
def driver(url, **options):
    engine = lockd.fence(sqlalchemy.create_engine(url, **options))
    try:
        with closing(engine.raw_connection()) as pooled:
            yield pooled.driver_connection
    finally:
        engine.dispose()


@asynccontextmanager
async def async_driver(url, **arguments):
    engine = lockd.fence(sqlalchemy.ext.asyncio.create_async_engine(url, connect_args=arguments))
    try:
        async with engine.connect() as connection:
            yield (await connection.get_raw_connection()).driver_connection
    finally:
        await engine.dispose()


def mariadb_url(server, package):
    return f"mysql+{package.__name__}://app@127.0.0.1:{server.port}/shop"


@lockd.without_locks
def test_each_method_of_the_drivers_is_reviewed(server, servers):
    """Fails when a new version of a driver adds a method."""
    mariadb = servers("mariadb")
    with driver(wrapped.SqlAlchemy.url.format(server.port)) as raw, raw.cursor("a") as cursor:
        assert (unreviewed(raw), unreviewed(cursor)) == ({"connect"}, FETCHES)
    with driver(wrapped.SqlAlchemyPsycopg2.url.format(server.port)) as raw:
        assert (unreviewed(raw), unreviewed(raw.cursor())) == ({"reset"}, FETCHES)
        assert not unreviewed(raw.lobject())
    with drivers.wrap(connect_mariadb(mariadb.port), strict=True) as raw:
        assert not unreviewed(raw)

    async def scenario():
        async with async_driver(wrapped.SqlAlchemyAsyncpg.url.format(server.port)) as raw:
            async with raw.transaction():
                assert not unreviewed(raw) | unreviewed(await raw.cursor("select 1"))
            # asyncpg always rolls the statement of `explain` back.
            assert unreviewed(await raw.prepare("select 1")) == {"explain"}
        for package in (aiomysql, asyncmy):
            async with async_driver(mariadb_url(mariadb, package)) as raw:
                assert (unreviewed(raw), unreviewed(await raw.cursor())) == (set(), FETCHES)

    asyncio.run(scenario())


@pytest.mark.lowest_versions
@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED"])
@pytest.mark.parametrize("package", [psycopg, psycopg2, pymysql])
def test_overrides_keep_their_own_transactions(client, servers, order, package, level):
    connection_class, cursor_class = {
        psycopg: (psycopg.Connection, psycopg.Cursor),
        psycopg2: (psycopg2.extensions.connection, psycopg2.extensions.cursor),
        pymysql: (pymysql.Connection, pymysql.cursors.Cursor),
    }[package]
    at_commit, at_close = [], []

    class OwnCursor(cursor_class):
        def execute(self, query, *arguments, retry=None):
            try:
                return super().execute(query, *arguments)
            except package.Error:
                self.connection.rollback()
                return super().execute(retry or query, *arguments)

        def executemany(self, query, rows):
            for row in rows:
                with suppress(package.Error):
                    self.execute(query % row)
                self.connection.commit()

        def __call__(self, query):
            self.execute(query)

        def close(self):
            while at_close:
                self.execute(at_close.pop())
            super().close()

    class Own(connection_class):
        @property
        def fresh(self):
            return self.cursor()

        def commit(self):
            while at_commit:
                super().commit()
                self.fresh(at_commit.pop())
            super().commit()

    server = servers("mariadb" if package is pymysql else "postgres")
    login = {"host": "127.0.0.1", "port": server.port, "user": "app", "database": "shop"}
    options = {
        psycopg: {"creator": lambda: Own.connect(conninfo(server.port), cursor_factory=OwnCursor)},
        psycopg2: {"connect_args": {"connection_factory": Own, "cursor_factory": OwnCursor}},
        pymysql: {"creator": lambda: Own(**login, cursorclass=OwnCursor)},
    }[package]
    url = f"postgresql+{package.__name__}://app@127.0.0.1:{server.port}/postgres"
    url = mariadb_url(server, package) if package is pymysql else url
    with driver(url, isolation_level=level, **options) as raw, client.lock(f"orders/{order}"):
        with raw.fresh as cursor:
            cursor.executemany(insert(order, "%s"), [1, "missing", 2])
            cursor.execute("select missing", retry=insert(order, 3))
            at_commit.append(insert(order, 4))
            raw.commit()
            at_close.append(insert(order, 5))
        raw.commit()
    assert written(server, order) == [1, 2, 3, 4, 5]


@pytest.mark.lowest_versions
def test_psycopg2_overrides_that_name_their_base(client, server, order):
    base = psycopg2.extensions

    class OwnCursor(base.cursor):
        def execute(self, query):
            with suppress(psycopg2.DataError):
                base.cursor.execute(self, query)

    class Own(base.connection):
        def cursor(self):
            return base.connection.cursor(self)

    url = wrapped.SqlAlchemyPsycopg2.url.format(server.port)
    options = {"isolation_level": "AUTOCOMMIT", "use_native_hstore": False}
    with client.lock(f"orders/{order}"):
        with driver(url, **options) as raw, raw.cursor(cursor_factory=OwnCursor) as cursor:
            cursor.execute(insert(order, 1))
            with pytest.raises(lockd.InvalidArgument, match="hides a statement's error"):
                cursor.execute("select 1 / 0")
        with driver(url, **options, connect_args={"connection_factory": Own}) as raw:
            raw.cursor().execute(insert(order, 2))
    assert written(server, order) == [1, 2]


@pytest.mark.lowest_versions
def test_the_functions_of_psycopg2_accept_the_cursors_of_a_creator(client, server, order):
    options = {"creator": lambda: psycopg2.connect(conninfo(server.port))}
    text = psycopg2.sql.SQL("insert into {} (id, token) values %s returning {}")
    statement = text.format(psycopg2.sql.Identifier("writes"), psycopg2.sql.Literal("a"))
    with driver("postgresql+psycopg2://", isolation_level="AUTOCOMMIT", **options) as raw:
        with client.lock(f"orders/{order}"):
            for cursor in (raw.cursor(), raw.cursor().connection.cursor()):
                psycopg2.extras.execute_values(cursor, statement, [(order, 1)])
    assert written(server, order) == [1, 1]


@pytest.mark.lowest_versions
def test_a_refused_override_of_commit_leaves_no_transaction(client, server, order):
    class Own(psycopg2.extensions.connection):
        def commit(self):
            super().commit()

    options = {"creator": lambda: Own(conninfo(server.port))}
    engine = lockd.fence(sqlalchemy.create_engine("postgresql+psycopg2://", **options))
    with client.lock(f"orders/{order}") as lock, refused(), engine.connect() as connection:
        connection.exec_driver_sql(insert(order))
        connection.commit()
    assert client.who(lock.name) is None
    engine.dispose()
    assert written(server, order) == []


def test_an_override_of_commit_that_writes_counts_as_committed(cell, client, server, order):
    class Own(psycopg2.extensions.connection):
        def commit(self):
            self.cursor().execute(insert(order))
            psycopg2.extensions.connection.commit(self)

    url = wrapped.SqlAlchemyPsycopg2.url.format(server.port)
    with driver(url, connect_args={"connection_factory": Own}) as raw:
        with pytest.raises(lockd.LockLost) as caught, client.lock(f"orders/{order}") as lock:
            raw.commit()
            cell.break_lock(lock.name, "--now")
            assert lock.lost.wait(PATIENCE)
            raw.commit()
    assert (caught.value.outcome, written(server, order)) == (lockd.Outcome.COMMITTED, [1])


def test_a_refused_call_runs_without_locks_in_a_joined_transaction(client, server, order):
    with driver(wrapped.SqlAlchemy.url.format(server.port)) as raw, client.lock(f"orders/{order}"):
        raw.execute(insert(order, 1))
        with pytest.raises(lockd.InvalidArgument, match="TypeInfo"):
            psycopg.types.TypeInfo.fetch(raw, "text")
        with lockd.without_locks():
            assert psycopg.types.TypeInfo.fetch(raw, "text").name == "text"
            psycopg.Cursor(raw).execute("commit and chain")
        raw.execute(insert(order, 2))
        raw.commit()
    assert written(server, order) == [1, 2]


@pytest.mark.lowest_versions
@lockd.without_locks
def test_methods_of_psycopg_subclasses(client, server, order):
    class OwnCursor(psycopg.Cursor):
        def store(self, token):
            self.execute(insert(order, token))

        def bypass(self, statement):
            psycopg.Cursor.execute(self, statement)

    class Own(psycopg.Connection):
        @cached_property
        def kept_cursor(self):
            made.append(self.cursor())
            return made[-1]

    made = []
    options = {"connection_class": Own, "kwargs": {"cursor_factory": OwnCursor}}
    pool = lockd.psycopg.ConnectionPool(conninfo(server.port), min_size=1, open=False, **options)
    with pool:
        for token in (1, 2):
            with pool.connection() as connection:
                cursor = connection.kept_cursor
                assert made == [cursor]
                cursor.bypass("select 1")
                with client.lock(f"orders/{order}") as lock:
                    with refused():
                        cursor.bypass(insert(order, 0))
                    cursor.store(token)
            assert client.who(lock.name) is None
    assert written(server, order) == [1, 2]


def test_methods_of_a_mysqlclient_subclass_are_refused_under_a_lock(client, servers, order):
    class Own(MySQLdb.connections.Connection):
        def write(self, statement):
            self.query(statement)

    server = servers("mariadb")
    login = {"host": "127.0.0.1", "port": server.port, "user": "app", "database": "shop"}
    with driver("mysql+mysqldb://", creator=lambda: Own(**login)) as raw:
        with client.lock(f"orders/{order}"):
            with pytest.raises(lockd.InvalidArgument, match=r"cannot fence `Own\.write`"):
                raw.write(insert(order, 1))
            raw.query(insert(order, 2))
            raw.commit()
    assert written(server, order) == [2]


@pytest.mark.lowest_versions
@lockd.without_locks
def test_methods_of_a_pymysql_subclass(client, servers, order):
    class Own(pymysql.Connection):
        @contextmanager
        def work(self):
            yield self.cursor()
            self.commit()

        def bypass(self, statement):
            pymysql.Connection.query(self, statement)

    server = servers("mariadb")
    login = {"host": "127.0.0.1", "port": server.port, "user": "app", "database": "shop"}
    with driver("mysql+pymysql://", creator=lambda: Own(**login)) as raw:
        raw.bypass("select 1")
        with raw.work() as cursor, client.lock(f"orders/{order}") as lock:
            with refused():
                raw.bypass(insert(order, 0))
            cursor.execute(insert(order))
        assert client.who(lock.name) is None
    assert written(server, order) == [1]


@pytest.mark.lowest_versions
@lockd.without_locks
def test_methods_of_a_psycopg2_subclass(client, server, order):
    class Own(psycopg2.extensions.connection):
        def run(self, statement):
            super().cursor().execute(statement)
            self.commit()

    url = wrapped.SqlAlchemyPsycopg2.url.format(server.port)
    with driver(url, connect_args={"connection_factory": Own}) as raw:
        with client.lock(f"orders/{order}"):
            raw.run(insert(order))
    with driver(url, creator=lambda: Own(conninfo(server.port))) as raw:
        early = raw.run
        early("select 1")
        with client.lock(f"orders/{order}"), refused():
            early(insert(order, 0))
    assert written(server, order) == [1]


@pytest.mark.lowest_versions
@pytest.mark.parametrize("way", ["constructed cursor", "large object", "creator's large object"])
@lockd.without_locks
def test_psycopg2_objects_commit_only_while_the_lock_is_held(cell, client, server, order, way):
    url = wrapped.SqlAlchemyPsycopg2.url.format(server.port)
    creator = {"creator": lambda: psycopg2.connect(conninfo(server.port))}
    with driver(url, **(creator if "creator" in way else {})) as raw:
        oid = raw.lobject().oid
        raw.commit()

        def writer():
            if "cursor" not in way:
                return raw.lobject(oid, "w").write
            cursor = psycopg2.extras.DictCursor(raw)
            return lambda data: cursor.execute("select lo_put(%s, 0, %s)", [oid, data])

        write = writer()
        with client.lock(f"orders/{order}") as lock:
            write(b"held")
            raw.commit()
        assert lock.fenced_transactions == 1
        write = writer()
        with pytest.raises(lockd.LockLost), client.lock(lock.name) as lock:
            write(b"lost")
            cell.break_lock(lock.name, "--now")
            assert lock.lost.wait(PATIENCE)
            raw.commit()
        assert raw.lobject(oid).read() == "held"


@pytest.mark.lowest_versions
@pytest.mark.parametrize("cache", [0, 100])
@lockd.without_locks
def test_asyncpg_subclasses_statements_and_cursors(client, server, order, cache):
    class Own(asyncpg.Connection):
        async def store(self, token):
            return await super().fetchval(statement, token)

        async def bypass(self, text):
            await asyncpg.Connection.execute(self, text)

    statement, name = f"{insert(order, '$1')} returning token", f"orders/{order}"
    url = wrapped.SqlAlchemyAsyncpg.url.format(server.port)

    async def scenario():
        async with async_driver(url, connection_class=Own, statement_cache_size=cache) as raw:
            await raw.bypass("select 1")
            prepared = await raw.prepare(statement)
            async with client.lock(name):
                with refused():
                    await raw.bypass(insert(order, 0))
                assert [await raw.store(1), await prepared.fetchval(2)] == [1, 2]
                await prepared.executemany([[3]])
                async with raw.transaction(isolation="repeatable_read"):
                    await (await raw.prepare(statement)).fetch(4)
            async with raw.transaction():
                cursor = await raw.cursor(statement, 5)
                async with client.lock(name):
                    assert tuple(await cursor.fetchrow()) == (5,)
            async with raw.transaction():
                rows = prepared.cursor(6)
                async with client.lock(name):
                    assert [row[0] async for row in rows] == [6]
            async with raw.transaction():
                rows = (await raw.prepare(statement)).cursor(7)
                async with client.lock(name):
                    assert tuple(await (await rows).fetchrow()) == (7,)
            assert client.who(name) is None

    asyncio.run(scenario())
    assert written(server, order) == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.parametrize("package", [aiomysql, asyncmy])
@lockd.without_locks
def test_an_async_mysql_driver_works_only_without_a_lock(client, servers, order, package):
    class Own(package.cursors.Cursor):
        async def run(self, statement):
            await self.execute(statement)

    async def scenario():
        url = mariadb_url(servers("mariadb"), package)
        async with async_driver(url) as raw, raw.cursor(Own) as cursor:
            await cursor.run("select 1")
            assert [row async for row in cursor] == [(1,)]
            awaited = await raw.cursor()
            calls = [(it, "do 1") for it in (cursor.run, awaited.execute, cursor.connection.query)]
            if package is asyncmy:
                calls.append(((await raw.prepare("do ?")).execute, [1]))
            for method, argument in calls:
                async with client.lock(f"orders/{order}"):
                    with refused():
                        await method(argument)
                await method(argument)

    asyncio.run(scenario())


@pytest.mark.parametrize("package", [aiomysql, asyncmy])
@pytest.mark.parametrize("level", ["AUTOCOMMIT", "REPEATABLE READ"])
def test_an_async_mysql_engine_is_fenced(client, servers, order, package, level):
    options = {"stmt_cache_size": 9} if package is asyncmy else {}
    server = servers("mariadb")
    engine = sqlalchemy.ext.asyncio.create_async_engine(
        mariadb_url(server, package), connect_args=options, isolation_level=level
    )
    lockd.fence(engine)

    async def scenario():
        async with client.lock(f"orders/{order}"):
            for rows in ((1,), (2,), [(3,), (4,)]):
                async with engine.begin() as connection:
                    await connection.exec_driver_sql(insert(order, "%s"), rows)
        await engine.dispose()

    asyncio.run(scenario())
    assert written(server, order) == [1, 2, 3, 4]
