/** The programs of the manual's page for Node.js. */

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { readFile, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { promisify } from 'node:util';
import { Redis } from 'ioredis';
import { fence, withoutLocks } from 'lockd';
import { client, config } from './cell.js';
import { behind, postgres, redis } from './databases.js';
import { pgPool, postgresUrl } from './libraries.js';

const own = await client();
const [ofPostgres, ofRedis] = await Promise.all([postgres(), redis()]);

const page = () => readFile(process.env.GUIDE ?? '../../../docs/clients/node.md', 'utf8');

async function example(heading: string): Promise<string> {
  const [, section = ''] = (await page()).split(`# ${heading}\n`);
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
  const { withoutLocks } = await import('lockd');
  const query = (text) => withoutLocks(() => pool.query(text));
  const removed = new Promise((resolve) => pool.once('remove', resolve));
  const { rows: [idle] } = await query('SELECT pg_backend_pid() AS pid');
  const direct = new pg.Client({ port: ${behind.get(ofPostgres)} });
  await direct.connect();
  await direct.query('SELECT pg_terminate_backend($1)', [idle.pid]);
  await Promise.all([removed, direct.end()]);
  await query('SELECT 1');
  await pool.end();
`;

for (const heading of ['Fence the work', 'In a transaction', 'Before you retry']) {
  test(`the manual's program under "${heading}" ships, and survives a disconnection`, async () => {
    const [setUp] = (await example('Fence the work')).split('await client.withLock');
    const shown = (await example(heading)).replace('await pool.end();', '');
    const database = fence(pgPool(ofPostgres));
    await own.withLock('orders/42', {}, () => database.query('update orders set shipped = false'));
    await run(`${shown.includes('const pool') ? '' : setUp}${shown}${DISCONNECT}`);
    const { rows } = await withoutLocks(() => database.query('select shipped from orders'));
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
  const { rows } = await withoutLocks(() => database.query('select shipped from orders'));
  assert.deepEqual(rows, [{ shipped: true }]);
});

test("the manual's recipe for MikroORM 7 fences a flush, and keeps the date parsers", async () => {
  const row = (await page()).split('\n').find((it) => it.startsWith('| MikroORM 7 |')) ?? '';
  const [, options, , , , makePool] = row.split('`');
  const said = await run(`
    import { EntitySchema, MikroORM } from '@mikro-orm/postgresql';
    import { PostgresDialect } from 'kysely';
    import { connect, fence } from 'lockd';
    import pg from 'pg';
    const properties = { id: { type: 'integer', primary: true, autoincrement: false } };
    const Item = new EntitySchema({ name: 'Item', tableName: 'items', properties });
    const clientUrl = '${postgresUrl(ofPostgres)}';
    const orm = await MikroORM.init({ clientUrl, entities: [Item], ${options} });
    ${makePool};
    const [client, em] = [await connect(), orm.em.fork()];
    await client.withLock('items/1', {}, async () => {
      await em.persist(em.create(Item, { id: 1 })).flush();
      console.log(await em.count(Item), await em.execute("SELECT date '2000-01-02' AS day"));
    });
    await em.count(Item).catch((error) => console.log(/has no lock/.test(error.message)));
    await orm.close();
  `);
  assert.equal(said, "1 [ { day: '2000-01-02' } ]\ntrue\n");
});

/** Sends 300 requests on 12 connections, of which every tenth takes a lock. */
const LOAD = `
  app.post('/items/:id', async ({ params, body }, response) => {
    const insert = (table) => pool.query(\`INSERT INTO \${table} VALUES ($1)\`, [params.id]);
    const job = async () => {
      await insert('items');
      audits.push(sleep(5).then(() => insert('plain_items')).catch(() => false));
    };
    await (body.isLocked ? client.withLock('items/' + (params.id % 3), {}, job) : insert('plain_items'));
    response.end('ok');
  });
  const { setTimeout: sleep } = await import('node:timers/promises');
  const audits = [];
  // On a busy machine, the timeout of an idle connection would race with its next request.
  const server = Object.assign(app.listen(0, '127.0.0.1'), { keepAliveTimeout: 0 });
  await new Promise((resolve) => server.once('listening', resolve));
  let [next, served] = [1000, 0];
  const load = async () => {
    while (next < 1300) {
      const id = next++;
      const response = await fetch(\`http://127.0.0.1:\${server.address().port}/items/\${id}\`, {
        method: 'POST',
        headers: { 'content-type': 'application/json' },
        body: JSON.stringify({ isLocked: id % 10 === 0 }),
      });
      const text = await response.text();
      served += Number(text === 'ok');
    }
  };
  await Promise.all(Array.from({ length: 12 }, load));
  const audited = (await Promise.all(audits)).filter(Boolean);
  console.log(served, audited.length);
  server.close().closeAllConnections();
  await pool.end();
`;

test("the manual's Express service serves all unlocked requests beside locked ones", async () => {
  const [setUp] = (await example('Fence the work')).split('await client.withLock');
  const recipe = await example('In a service');
  assert.equal(await run(`${setUp}${recipe}${LOAD}`), '300 30\n');
  // Without the middleware, only the requests with a lock are served.
  const without = recipe.replace(/.*withoutLocks\(next\).*/, "app.set('env', 'test');");
  assert.match(
    await run(`${setUp}${without}${LOAD.replace('[1000', '[2000').replace('1300', '2050')}`),
    /^5 \d+\n$/,
  );
});
