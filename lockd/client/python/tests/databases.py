"""Databases of the tests' own on loopback, each behind a gateway with orders under guard."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ports import free_port
from programs import program

if TYPE_CHECKING:
    from collections.abc import Iterator

# Databases refuse to run as root.
USER = "nobody" if os.geteuid() == 0 else None

START_SECONDS_MAX = 60


class Server(NamedTuple):
    """A database behind a gateway."""

    kind: str
    # The gateway's port, and the server's own.
    port: int
    direct: int


@contextmanager
def postgres(cell: Path) -> Iterator[Server]:
    """Run a gateway in front of PostgreSQL."""
    with empty_postgres() as (binaries, port), _directory() as directory:
        sql = """
            create role app login;
            create table orders (id bigint primary key, shipped boolean);
            insert into orders values (42, false);
            grant select, update on orders to app;
            create table writes (n bigint generated always as identity, id int, token bigint);
            grant select, insert on writes to app;
            create table entries (id bigint primary key);
            create table unguarded_entries (id bigint primary key);
            create table counters (id int primary key, n int);
            insert into counters select generate_series(1, 2), 0;
            grant select, insert, update on entries, unguarded_entries, counters to app;
            create role importer login in role app;
            alter role app set deadlock_timeout = '10ms';
        """
        psql = [f"{binaries}/psql", "-h", "127.0.0.1", "-p", str(port), "-U", "postgres"]
        subprocess.run([*psql, "-c", sql], check=True, capture_output=True)
        upstream = f"""
            [postgres]
            url = "postgres://gateway:secret@127.0.0.1:{port}/postgres"
            fenced_users = ["importer"]
            [[guard]]
            table = "public.orders"
            lock = "orders/%"
            [[guard]]
            table = "public.writes"
            lock = "orders/%"
            [[guard]]
            table = "public.entries"
            lock = "orders/%"
        """
        admin = f"postgres://postgres@127.0.0.1:{port}/postgres"
        with _gateway(cell, directory, upstream, admin) as address:
            yield Server("postgres", address, port)


@contextmanager
def empty_postgres() -> Iterator[tuple[Path, int]]:
    """Run PostgreSQL, and yield the directory of its programs and its port."""
    with _directory() as directory:
        # Debian keeps the PostgreSQL server's programs out of the PATH.
        server = shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
        binaries = Path(server).resolve().parent
        data, port = f"{directory}/data", str(free_port())
        make = [f"{binaries}/initdb", "-D", data, "-A", "trust", "-U", "postgres", "--no-sync"]
        subprocess.run(make, user=USER, check=True, capture_output=True)
        serve = [f"{binaries}/postgres", "-D", data, "-p", port, "-k", str(directory), "-F"]
        with _running(serve, "ready to accept", directory, user=USER, end=signal.SIGINT):
            yield binaries, int(port)


@contextmanager
def mariadb(cell: Path) -> Iterator[Server]:
    """Run a gateway in front of MariaDB."""
    with empty_mariadb() as port, _directory() as directory:
        sql = """
            create database shop;
            create table shop.orders (id bigint primary key, shipped boolean);
            insert into shop.orders values (42, false);
            create user app@'%';
            create table shop.writes (n serial, id int, token bigint);
            create table shop.entries (id bigint primary key);
            create table shop.unguarded_entries (id bigint primary key);
            grant select, insert, update on shop.* to app@'%';
            create user importer@'%';
            grant insert on shop.* to importer@'%';
            create database scratch;
            grant create, drop, select, create temporary tables on scratch.* to app@'%';
            create procedure scratch.finish() commit;
            grant execute on procedure scratch.finish to app@'%';
        """
        mysql = ["mariadb", "--no-defaults", "-h", "127.0.0.1", "-P", str(port), "-u", "root"]
        subprocess.run([*mysql, "-e", sql], check=True, capture_output=True)
        upstream = f"""
            [mysql]
            url = "mysql://gateway:secret@127.0.0.1:{port}/shop"
            fenced_users = ["importer"]
            [[guard]]
            table = "orders"
            lock = "orders/%"
            [[guard]]
            table = "writes"
            lock = "orders/%"
            [[guard]]
            table = "entries"
            lock = "orders/%"
        """
        admin = f"mysql://root@127.0.0.1:{port}"
        with _gateway(cell, directory, upstream, admin) as address:
            yield Server("mariadb", address, port)


@contextmanager
def empty_mariadb() -> Iterator[int]:
    """Run MariaDB, and yield its port."""
    with _directory() as directory:
        port, socket_file = free_port(), directory / "socket"
        files = ["--no-defaults", f"--datadir={directory}/data", f"--tmpdir={directory}"]
        accounts = ["--auth-root-authentication-method=normal", "--skip-test-db"]
        make = ["mariadb-install-db", *files, *accounts]
        subprocess.run(make, user=USER, check=True, capture_output=True)
        found = shutil.which("mariadbd") or "/usr/sbin/mariadbd"
        listen = [f"--socket={socket_file}", "--bind-address=127.0.0.1", f"--port={port}"]
        serve = [found, *files, *listen, "--innodb-flush-log-at-trx-commit=0"]
        with _running(serve, "ready for connections", directory, user=USER):
            yield port


@contextmanager
def redis(cell: Path) -> Iterator[Server]:
    """Run a gateway in front of Redis."""
    with _directory() as directory:
        port = free_port()
        settings = f'bind 127.0.0.1\nport {port}\nsave ""\nuser admin on >secret ~* &* +@all\n'
        (directory / "redis.conf").write_text(settings)
        serve = ["redis-server", f"{directory}/redis.conf"]
        with _running(serve, "Ready to accept", directory, user=USER):
            upstream = f"""
                [redis]
                host = "127.0.0.1"
                port = {port}
                user = "gateway"
                password = "secret"
                free = ["*"]
                [[redis.app]]
                name = "default"
                [[guard]]
                keys = "order:*"
                lock = "orders/%"
            """
            admin = f"redis://admin:secret@127.0.0.1:{port}"
            with _gateway(cell, directory, upstream, admin) as address:
                yield Server("redis", address, port)


@contextmanager
def hosted_redis(cell: Path) -> Iterator[Server]:
    """Run a gateway with the data fence in front of a Redis without `ACL` and `CONFIG`."""
    with _directory() as directory:
        port = free_port()
        blocked = "".join(f'rename-command {name} ""\n' for name in ("ACL", "COMMAND", "CONFIG"))
        (directory / "redis.conf").write_text(f'bind 127.0.0.1\nport {port}\nsave ""\n{blocked}')
        serve = ["redis-server", f"{directory}/redis.conf"]
        with _running(serve, "Ready to accept", directory, user=USER):
            upstream = f"""
                [redis]
                fence = "data"
                host = "127.0.0.1"
                port = {port}
                free = ["*"]
                [[guard]]
                keys = "order:*"
                lock = "orders/%"
            """
            with _gateway(cell, directory, upstream, f"redis://127.0.0.1:{port}") as address:
                yield Server("redis", address, port)


@contextmanager
def _gateway(cell: Path, directory: Path, upstream: str, admin: str) -> Iterator[int]:
    config = f"--config={directory}/gateway.toml"
    identity = f'[cell]\nclient_config = "{cell}/gateway/client.toml"\n'
    (directory / "gateway.toml").write_text(f'listen = "127.0.0.1:0"\n{upstream}\n{identity}')
    confirmations = ["--backups-prepared", "--users-unsaved"]
    install = [program("gateway"), "install", *confirmations, config, "--admin", admin]
    subprocess.run(install, check=True, capture_output=True)
    with _running([program("gateway"), "serve", config], "listening on", directory) as said:
        yield int(said.partition("listening on 127.0.0.1:")[2].split()[0])


@contextmanager
def _running(
    command: list[str],
    ready: str,
    directory: Path,
    *,
    user: str | None = None,
    end: signal.Signals = signal.SIGTERM,
) -> Iterator[str]:
    """Run a program, and yield what it has said when it is ready."""
    log = directory / f"{Path(command[0]).name}.log"
    with log.open("w") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out, cwd=directory, user=user)
    with process:
        try:
            deadline = time.monotonic() + START_SECONDS_MAX
            while ready not in (said := log.read_text()):
                assert process.poll() is None, said
                assert time.monotonic() < deadline, said
                time.sleep(0.01)
            yield said
        finally:
            process.send_signal(end)


@contextmanager
def _directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="lockd-python-") as directory:
        if USER is not None:
            shutil.chown(directory, USER)
        yield Path(directory)
