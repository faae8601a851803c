/** Tickets on the connections of database drivers, in front of real databases. */

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { readFile, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { promisify } from 'node:util';
import { Redis } from 'ioredis';
import type { Connection } from 'lockd';
import mysql from 'mysql2';
import mysqlOfPromises from 'mysql2/promise';
import pg from 'pg';
import { createClient } from 'redis';
import { breakLock, client, config } from './cell.js';
import { behind, mariadb, postgres, redis } from './databases.js';

/** A connection by way of a gateway, and what writes by it. */
interface Opened {
  connection: Connection;
  write: () => Promise<unknown>;
  close: () => unknown;
}

const UPDATE = 'update orders set shipped = true where id = 42';

const own = await client();
const [ofPostgres, ofMariadb, ofRedis] = await Promise.all([postgres(), mariadb(), redis()]);

const postgresUrl = `postgres://app@127.0.0.1:${ofPostgres}/postgres`;
const mysqlOptions = { host: '127.0.0.1', port: ofMariadb, user: 'app', database: 'shop' };

const drivers: Record<string, () => Promise<Opened>> = {
  async pg() {
    const connection = new pg.Client(postgresUrl);
    await connection.connect();
    return { connection, write: () => connection.query(UPDATE), close: () => connection.end() };
  },
  async mysql2() {
    const connection = mysql.createConnection(mysqlOptions);
    const write = () => connection.promise().query(UPDATE);
    return { connection, write, close: () => connection.destroy() };
  },
  async 'mysql2/promise'() {
    const connection = await mysqlOfPromises.createConnection(mysqlOptions);
    return { connection, write: () => connection.query(UPDATE), close: () => connection.end() };
  },
  async ioredis() {
    const connection = new Redis(ofRedis);
    const write = () => connection.set('order:42', 'shipped');
    return { connection, write, close: () => connection.disconnect() };
  },
  async redis() {
    const connection = createClient({ url: `redis://127.0.0.1:${ofRedis}` });
    await connection.connect();
    const write = () => connection.set('order:42', 'shipped');
    return { connection, write, close: () => connection.destroy() };
  },
};

for (const [driver, open] of Object.entries(drivers)) {
  test(`a holder can write by ${driver} until its successor has shown a ticket`, async () => {
    const [early, late] = [await open(), await open()];
    try {
      await own.withLock('orders/42', {}, async (lock) => {
        await lock.show(early.connection);
        await early.write();
      });
      await own.withLock('orders/42', {}, async (lock) => {
        await lock.show(late.connection);
        await assert.rejects(early.write(), /stale/);
        await late.write();
      });
    } finally {
      early.close();
      late.close();
    }
  });
}

for (const [driver, open] of Object.entries(drivers)) {
  test(`show by ${driver} refuses released locks and lost holders`, async (test) => {
    const { connection, write, close } = await open();
    test.after(close);
    const early = await own.lock('orders/42');
    await early.show(connection);
    await breakLock('orders/42', '--now');
    await using late = await own.lock('orders/42');
    await assert.rejects(late.show(connection), /in use for the lock orders\/42/);
    await early.release().catch(() => {});
    await assert.rejects(early.show(connection), { name: 'LockLost' });
    await late.show(connection);
    await write();
  });

  test(`show by ${driver} keeps the tickets of held locks only`, async (test) => {
    const [{ connection, write, close }, other] = [await open(), await open()];
    test.after(() => Promise.all([close(), other.close()]));
    await using order = await own.lock('orders/42');
    await order.show(connection);
    await own.withLock('stock/1', {}, async (stock) => {
      await stock.show(connection);
      await write();
    });
    await own.withLock('stock/1', {}, (stock) => stock.show(other.connection));
    await write();
  });
}

test('a pool gets a connection back without the shown ticket', async (test) => {
  const ofPg = new pg.Pool({ connectionString: postgresUrl, max: 1 });
  const ofMysql = mysqlOfPromises.createPool({ ...mysqlOptions, connectionLimit: 1 });
  test.after(() => Promise.all([ofPg.end(), ofMysql.end()]));
  await using lock = await own.lock('orders/42');
  const [first, second] = [await ofPg.connect(), await ofMysql.getConnection()];
  await Promise.all([lock.show(first), lock.show(second)]);
  const waiting = Promise.all([
    assert.rejects(ofPg.query(UPDATE), { code: 'FN002' }),
    assert.rejects(ofMysql.query(UPDATE), { sqlState: 'FN002' }),
  ]);
  first.release();
  second.release();
  await waiting;
});

test('show works after a read in a transaction', async (test) => {
  const ofPg = new pg.Client(postgresUrl);
  await ofPg.connect();
  const ofMysql = await mysqlOfPromises.createConnection(mysqlOptions);
  test.after(() => Promise.all([ofPg.end(), ofMysql.end()]));
  await ofMysql.query('SET TRANSACTION ISOLATION LEVEL READ COMMITTED');
  await using lock = await own.lock('orders/42');
  for (const connection of [ofPg, ofMysql]) {
    const { query } = connection as { query(text: string): Promise<unknown> };
    await query.call(connection, 'BEGIN');
    await query.call(connection, 'SELECT * FROM orders');
    await lock.show(connection);
    await query.call(connection, UPDATE);
    await query.call(connection, 'COMMIT');
  }
});

test('show warns where no gateway answers, and only there', async (test) => {
  await using lock = await own.lock('orders/42');
  const warnings: unknown[] = [];
  process.on('warning', (warning) => warnings.push((warning as { code?: string }).code));
  for (const open of Object.values(drivers)) {
    const { connection, close } = await open();
    await lock.show(connection);
    await close();
  }
  assert(!warnings.includes('LOCKD_NO_GATEWAY'));
  const ofPg = new pg.Client(postgresUrl.replace(`${ofPostgres}`, `${behind.get(ofPostgres)}`));
  await ofPg.connect();
  const port = behind.get(ofMariadb) as number;
  const ofMysql = await mysqlOfPromises.createConnection({ ...mysqlOptions, port });
  test.after(() => Promise.all([ofPg.end(), ofMysql.end()]));
  for (const connection of [ofPg, ofMysql]) {
    const [[warning]] = await Promise.all([once(process, 'warning'), lock.show(connection)]);
    assert.equal(warning.code, 'LOCKD_NO_GATEWAY');
  }
});

test('a pool is refused, whose next statement may use another connection', async () => {
  await using lock = await own.lock('orders/42');
  // @ts-expect-error
  await assert.rejects(lock.show(new pg.Pool()), /a BoundPool is no connection of pg, mysql2/);
  // @ts-expect-error
  await assert.rejects(lock.show(mysql.createPool(mysqlOptions)), /take one from the pool/);
});

async function example(heading: string): Promise<string> {
  const manual = process.env.GUIDE ?? '../../../docs/clients/node.md';
  const [, section = ''] = (await readFile(manual, 'utf8')).split(`# ${heading}\n`);
  return /```js\n(.*?)```/s.exec(section)?.[1] ?? assert.fail(heading);
}

/** Runs a program beside the cell's `client.toml`, and returns its output. */
async function run(source: string): Promise<string> {
  const file = join(import.meta.dirname, 'guide.mjs');
  await writeFile(file, source);
  const to = { PGHOST: '127.0.0.1', PGPORT: `${ofPostgres}`, PGUSER: 'app' };
  const env = { ...process.env, ...to, PGDATABASE: 'postgres' };
  const options = { cwd: dirname(config), env };
  return (await promisify(execFile)(process.execPath, [file], options)).stdout;
}

test("the manual's first programs take a lock, limit one, and write to Redis", async () => {
  const reports = `
    const fetch = async (url, { signal }) => console.log(url, signal.aborted);
  `;
  const headings = ['A first lock', 'Replace a worker that hangs', 'With Redis'];
  const shown = (await Promise.all(headings.map(example))).join('').replace(':42', ':7');
  const said = await run(reports + shown.replace('6543', `${ofRedis}`));
  assert.match(said, /^holding orders\/42 with token \d+\nhttp:.*report false\n$/);
  const store = new Redis({ host: '127.0.0.1', port: ofRedis });
  assert.equal(await store.get('order:7').finally(() => store.disconnect()), 'shipped');
});

test("the manual's test passes without a gateway", async () => {
  const ship = `
    import { fence } from 'lockd';
    import pg from 'pg';
    const pool = fence(new pg.Pool({ port: ${behind.get(ofPostgres)} }));
    const ship = () => pool.query('INSERT INTO plain_items VALUES (42)');
  `;
  await run(`${ship}${await example('Testing')}await pool.end();`);
});

/** Ends the pool's idle connection from the server's side, as a gateway's restart does. */
const DISCONNECT = `
  const removed = new Promise((resolve) => pool.once('remove', resolve));
  const { rows: [idle] } = await pool.query('SELECT pg_backend_pid() AS pid');
  const direct = new pg.Client({ port: ${behind.get(ofPostgres)} });
  await direct.connect();
  await direct.query('SELECT pg_terminate_backend($1)', [idle.pid]);
  await Promise.all([removed, direct.end()]);
  await pool.query('SELECT 1');
  await pool.end();
`;

for (const heading of ['Fence the work', 'Before you retry']) {
  test(`the manual's program under "${heading}" ships, and survives a disconnection`, async () => {
    const [setUp] = (await example('Fence the work')).split('await client.withLock');
    const shown = (await example(heading)).replace('await pool.end();', '');
    const database = new pg.Client(postgresUrl);
    await database.connect();
    await own.withLock('orders/42', {}, async (lock) => {
      await lock.show(database);
      await database.query('update orders set shipped = false');
    });
    await run(`${shown.includes('const pool') ? '' : setUp}${shown}${DISCONNECT}`);
    const { rows } = await database.query('select shipped from orders');
    assert.deepEqual(rows, [{ shipped: true }]);
    await database.end();
  });
}
