/** Databases of the tests' own on loopback, each behind a gateway with orders under guard. */

import { execFile } from 'node:child_process';
import { readdirSync, writeFileSync } from 'node:fs';
import { promisify } from 'node:util';
import { cell } from './cell.js';
import { freePort } from './ports.js';
import { makeDirectory, program, start } from './programs.js';

const run = promisify(execFile);

/** Debian's `nobody`: databases refuse to run as root. */
const USER = process.getuid?.() === 0 ? { uid: 65_534, gid: 65_534 } : {};

/** The number of rows in the unguarded table `counters`. */
const COUNTERS = 15_000;

/** The port of each database, by the port of its gateway. */
export const behind = new Map<number, number>();

/** Starts all three databases, and returns the ports of their gateways. */
export async function servers(): Promise<Record<'postgres' | 'mariadb' | 'redis', number>> {
  const ports = await Promise.all([postgres(), mariadb(), redis()]);
  return { postgres: ports[0], mariadb: ports[1], redis: ports[2] };
}

/** Starts PostgreSQL, and returns the port of the gateway in front of it. */
export async function postgres(): Promise<number> {
  const directory = makeDirectory(USER);
  const [data, port] = [`${directory}/data`, await freePort()];
  // Debian keeps the PostgreSQL server's programs out of the PATH.
  const versions = '/usr/lib/postgresql';
  const programs = `${versions}/${readdirSync(versions).sort().at(-1)}/bin`;
  const accounts = ['--auth=trust', '--username=postgres', '--no-sync'];
  await run(`${programs}/initdb`, ['-D', data, ...accounts], { ...USER, cwd: directory });
  const serve = [`${programs}/postgres`, '-D', data, '-p', `${port}`, '-k', directory, '-F'];
  await start([...serve, '-N', '200'], /ready to accept/, { ...USER, signal: 'SIGINT' });
  const sql = `
    create role app login;
    grant create on schema public to app;
    create table orders (id bigint primary key, shipped boolean);
    insert into orders values (42, false);
    grant select, update on orders to app;
    create table ledger (position int generated always as identity, order_id int, token bigint);
    grant select, insert on ledger to app;
    create table items (id int primary key);
    create table plain_items (id int primary key);
    create table counters as select generate_series(0, ${COUNTERS - 1}) as id, 0 as n;
    alter table counters add primary key (id);
    grant select, insert, update on items, plain_items, counters to app;
    create role importer login in role app;
    alter role app set deadlock_timeout = '20ms';
  `;
  const admin = `postgres://postgres@127.0.0.1:${port}/postgres`;
  await run(`${programs}/psql`, [admin, '-c', sql]);
  const upstream = `
    [postgres]
    url = "postgres://gateway:secret@127.0.0.1:${port}/postgres"
    fenced_users = ["importer"]
    [[guard]]
    table = "public.orders"
    lock = "orders/%"
    [[guard]]
    table = "public.items"
    lock = "items/%"
    [[guard]]
    table = "public.ledger"
    lock = "orders/{order_id}"
  `;
  return await gateway(directory, upstream, admin);
}

/** The same for MariaDB. */
export async function mariadb(...settings: string[]): Promise<number> {
  const directory = makeDirectory(USER);
  const port = await freePort();
  const files = ['--no-defaults', `--datadir=${directory}/data`, `--tmpdir=${directory}`];
  const accounts = ['--auth-root-authentication-method=normal', '--skip-test-db'];
  await run('mariadb-install-db', [...files, ...accounts], { ...USER, cwd: directory });
  const socket = `--socket=${directory}/socket`;
  const listen = [
    socket,
    '--bind-address=127.0.0.1',
    `--port=${port}`,
    '--innodb-flush-log-at-trx-commit=0',
  ];
  await start(
    ['/usr/sbin/mariadbd', ...files, ...listen, ...settings],
    /ready for connections/,
    USER,
  );
  const sql = `
    create database shop;
    create table shop.orders (id bigint primary key, shipped boolean);
    insert into shop.orders values (42, false);
    create table shop.ledger (position serial primary key, order_id int, token bigint);
    create table shop.items (id int primary key);
    create table shop.plain_items (id int primary key);
    create table shop.counters (id int primary key, n int);
    use shop;
    insert into counters select seq, 0 from seq_0_to_${COUNTERS - 1};
    create user app@'%', importer@'%';
    grant select, insert, update, create on shop.* to app@'%', importer@'%';
  `;
  await run('mariadb', ['--no-defaults', socket, '--user=root', '--execute', sql]);
  const upstream = `
    [mysql]
    url = "mysql://gateway:secret@127.0.0.1:${port}/shop"
    fenced_users = ["importer"]
    [[guard]]
    table = "orders"
    lock = "orders/%"
    [[guard]]
    table = "items"
    lock = "items/%"
    [[guard]]
    table = "ledger"
    lock = "orders/{order_id}"
  `;
  return await gateway(directory, upstream, `mysql://root@127.0.0.1:${port}`);
}

/** The same for Redis. */
export async function redis(): Promise<number> {
  const directory = makeDirectory(USER);
  const port = await freePort();
  const settings = ['--port', `${port}`, '--bind', '127.0.0.1', '--save', '', '--dir', directory];
  const account = ['--user', 'admin', 'on', '>secret', '~*', '&*', '+@all'];
  await start(['redis-server', ...settings, ...account], /Ready to accept/, USER);
  const upstream = `
    [redis]
    host = "127.0.0.1"
    port = ${port}
    user = "gateway"
    password = "secret"
    free = ["*"]
    [[redis.app]]
    name = "default"
    [[guard]]
    keys = "order:*"
    lock = "orders/%"
    [[guard]]
    keys = "ledger:{id}"
    lock = "orders/{id}"
  `;
  return await gateway(directory, upstream, `redis://admin:secret@127.0.0.1:${port}`);
}

async function gateway(directory: string, upstream: string, admin: string): Promise<number> {
  const file = `${directory}/gateway.toml`;
  const identity = `[cell]\nclient_config = "${cell}/gateway/client.toml"\n`;
  writeFileSync(file, `listen = "127.0.0.1:0"\n${upstream}\n${identity}`);
  const confirmations = ['--backups-prepared', '--users-unsaved'];
  const install = ['install', ...confirmations, `--config=${file}`, '--admin', admin];
  await run(program('gateway'), install);
  const listening = /listening on 127\.0\.0\.1:(\d+)/;
  const { said } = await start([program('gateway'), 'serve', `--config=${file}`], listening);
  const port = Number(listening.exec(said)?.[1]);
  behind.set(port, Number(new URL(admin).port));
  return port;
}
