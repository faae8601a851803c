/** The recipes of the manual for BullMQ, Kysely and TypeORM. */

import assert from 'node:assert/strict';
import { readFile, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';
import { Queue } from 'bullmq';
import type { Lock } from 'lockd';
import { breakLock, client, config } from './cell.js';
import { freePort, postgres } from './databases.js';
import { pgPool } from './libraries.js';
import { start } from './programs.js';

const guide = process.env.GUIDE ?? '../../../docs/node.md';
const own = await client();
const gateway = await postgres();

test('jobs of one order run one after the other', async () => {
  const port = await freePort();
  const settings = ['--port', `${port}`, '--bind', '127.0.0.1', '--save', ''];
  await start(['redis-server', ...settings], /Ready to accept/);
  const connection = { host: '127.0.0.1', port };
  const queue = new Queue('orders', { connection });
  for (const order of [42, 42, 42]) {
    await queue.add('ship', { order });
  }
  const manual = join(guide, '../recipes.md');
  const [, recipe] = /\n## BullMQ.*?```js\n(.*?)```/s.exec(await readFile(manual, 'utf8')) ?? [];
  assert(recipe);
  const work = `
    console.log('begins');
    await new Promise((resolve) => setTimeout(resolve, 100));
    console.log('ends');
  `;
  const file = join(import.meta.dirname, 'recipe.mjs');
  await writeFile(file, recipe.replace('6379', `${port}`).replace(/\/\/ The work.*/, work));
  process.env.LOCKD_CONFIG = config;
  const { said } = await start([process.execPath, file], /(ends\s+.*){3}/s);
  assert.equal(said, 'begins\nends\n'.repeat(3));
  await queue.close();
});

interface Recipe {
  ship(lock: Lock, id: number): Promise<unknown>;
  close(): Promise<unknown>;
}

for (const [name, close] of [
  ['Kysely', 'pool.end()'],
  ['TypeORM', 'dataSource.destroy()'],
]) {
  test(`the recipe for ${name} writes under its lock, and not after a loss`, async (test) => {
    const pattern = new RegExp(`\n### ${name}.*?\`\`\`js\n(.*?)\`\`\``, 's');
    const [, source] = pattern.exec(await readFile(guide, 'utf8')) ?? [];
    const file = join(import.meta.dirname, `${name}.mjs`);
    await writeFile(file, `${source}\nexport const close = () => ${close};`);
    const to = { PGHOST: '127.0.0.1', PGPORT: `${gateway}`, PGUSER: 'app', PGDATABASE: 'postgres' };
    Object.assign(process.env, to);
    const [recipe, pool] = [(await import(file)) as Recipe, pgPool(gateway)];
    test.after(() => Promise.all([recipe.close(), pool.end()]));
    const isShipped = async () => (await pool.query('SELECT shipped FROM orders')).rows[0].shipped;
    const reset = (lock: Lock) =>
      lock.fenced(pool, (db) => db.query('UPDATE orders SET shipped = false'));

    await own.withLock('orders/42', {}, (lock) => reset(lock).then(() => recipe.ship(lock, 42)));
    assert.equal(await isShipped(), true);

    // The holder stalls after its transaction has begun, and a successor writes meanwhile.
    const lock = await own.lock('orders/42');
    const stalling = {
      fenced: (database: typeof pool, work: (connection: object) => unknown) =>
        lock.fenced(database, async (connection) => {
          await breakLock(lock.name, '--now');
          await own.withLock(lock.name, {}, reset);
          return await work(connection);
        }),
    };
    const loss = { name: 'LockLost', outcome: 'rolled-back' };
    await assert.rejects(recipe.ship(stalling as unknown as Lock, 42), loss);
    assert.equal(await isShipped(), false);
  });
}
