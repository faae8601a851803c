/** The programs of the manual's page for Node.js. */

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { readFile, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { promisify } from 'node:util';
import { Redis } from 'ioredis';
import { fence } from 'lockd';
import { client, config } from './cell.js';
import { behind, postgres, redis } from './databases.js';
import { pgPool } from './libraries.js';

const own = await client();
const [ofPostgres, ofRedis] = await Promise.all([postgres(), redis()]);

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
    const database = fence(pgPool(ofPostgres));
    await own.withLock('orders/42', {}, () => database.query('update orders set shipped = false'));
    await run(`${shown.includes('const pool') ? '' : setUp}${shown}${DISCONNECT}`);
    const { rows } = await database.query('select shipped from orders');
    assert.deepEqual(rows, [{ shipped: true }]);
    await database.end();
  });
}

test("the manual's program for Postgres.js ships", async (test) => {
  const database = fence(pgPool(ofPostgres));
  test.after(() => database.end());
  await own.withLock('orders/42', {}, () => database.query('update orders set shipped = false'));
  const [setUp] = (await example('A first lock')).split('await client.withLock');
  await run(`${setUp}${await example('With Postgres.js')}`);
  assert.deepEqual((await database.query('select shipped from orders')).rows, [{ shipped: true }]);
});
