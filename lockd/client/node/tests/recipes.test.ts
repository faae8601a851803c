/** The recipe of the manual for BullMQ, with Redis. */

import assert from 'node:assert/strict';
import { readFile, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';
import { Queue } from 'bullmq';
import { config } from './cell.js';
import { freePort } from './databases.js';
import { start } from './programs.js';

test('jobs of one order run one after the other', async () => {
  const port = await freePort();
  const settings = ['--port', `${port}`, '--bind', '127.0.0.1', '--save', ''];
  await start(['redis-server', ...settings], /Ready to accept/);
  const connection = { host: '127.0.0.1', port };
  const queue = new Queue('orders', { connection });
  for (const order of [42, 42, 42]) {
    await queue.add('ship', { order });
  }
  const manual = join(process.env.GUIDE ?? '../../../docs/node.md', '../recipes.md');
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
