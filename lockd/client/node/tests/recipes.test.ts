/** The manual's recipe for BullMQ, and the example application. */

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { copyFile, readFile, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';
import { promisify } from 'node:util';
import { Queue } from 'bullmq';
import { breakLock, config } from './cell.js';
import { postgres } from './databases.js';
import { pgPool } from './libraries.js';
import { freePort } from './ports.js';
import { start } from './programs.js';

const guide = process.env.GUIDE ?? '../../../docs/clients/node.md';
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

test("the example refuses its paused holder's write, and requests keep enqueueing", async (test) => {
  const file = join(import.meta.dirname, 'mail.mjs');
  await copyFile(join(guide, '../../../examples/node/mail.mjs'), file);
  const to = { PGHOST: '127.0.0.1', PGPORT: `${gateway}`, PGUSER: 'app', PGDATABASE: 'postgres' };
  const run = (words: string[], PAUSE = '') =>
    promisify(execFile)(process.execPath, [file, ...words], {
      env: { ...process.env, ...to, LOCKD_CONFIG: config, PAUSE },
    });
  await run(['init']);
  await run(['enqueue', 'ada']);
  const [paused, pool] = [run(['drain'], '1'), pgPool(gateway)];
  test.after(() => Promise.all([paused.child.kill('SIGKILL'), pool.end()]));
  await once(paused.child.stdout ?? assert.fail(), 'data');
  await run(['enqueue', 'bob']);
  await breakLock('send-mail', '--now');
  const successor = run(['drain']);
  await successor;
  paused.child.kill('SIGCONT');
  await assert.rejects(paused, /another job has taken over/);
  const { rows } = await pool.query('SELECT sent_by FROM mails');
  assert.deepEqual(
    rows.map((it) => it.sent_by),
    [successor.child.pid, successor.child.pid],
  );
});
