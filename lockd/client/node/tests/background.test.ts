/** Clients that connect in the background. */

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { cp } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { startCell } from 'lockd/testing';
import { cell, client, directory, nodes } from './cell.js';
import { program } from './programs.js';

const connectInBackground = true;
const foreign = join(directory, 'foreign');
await promisify(execFile)(program('lockd'), ['init', foreign]);

async function until(holds: () => boolean): Promise<void> {
  const deadline = performance.now() + 60_000;
  while (!holds()) {
    assert(performance.now() < deadline, `still false after a minute: ${holds}`);
    await sleep(10);
  }
}

test('a client starts in an outage, and becomes ready without a call', async (test) => {
  nodes.kill('SIGSTOP');
  test.after(() => nodes.kill('SIGCONT'));
  const own = await client({ connectInBackground, connectTimeout: 100 });
  await until(() => own.state().trouble !== undefined);
  await assert.rejects(own.lock('early'), { name: 'RetryError', message: /127\.0\.0\.1/ });
  assert.equal(own.state().hasSession, false);
  nodes.kill('SIGCONT');
  await until(() => own.state().hasSession);
  await own.withLock('early', { wait: 0 }, () => {});
  await own.close();
  await until(() => !own.state().hasSession);
});

test('an outage causes one warning, which names the nodes', async (test) => {
  const warnings: string[] = [];
  const note = ({ code, message }: NodeJS.ErrnoException) =>
    code === 'LOCKD_UNREACHABLE' && warnings.push(message);
  process.on('warning', note);
  nodes.kill('SIGSTOP');
  test.after(() => [process.off('warning', note), nodes.kill('SIGCONT')]);
  await (await client({ connectInBackground, connectTimeout: 100, requestTimeout: 100 })).close();
  const own = await client({ connectInBackground, connectTimeout: 100, requestTimeout: 2500 });
  await until(() => warnings.length > 0);
  // The client checks its session each second while this call fails.
  await assert.rejects(own.who('early'), { name: 'RetryError' });
  assert.equal(warnings.length, 1);
  assert.match(warnings[0] ?? '', /^cannot reach the lockd cell.*127\.0\.0\.1/);
  await own.close();
});

test('local errors are reported at once', async () => {
  await assert.rejects(client({ connectInBackground, ttl: 1 }), /`ttl`/);
  await assert.rejects(client({ connectInBackground, config: 'missing.toml' }), /cannot read/);
  // @ts-expect-error
  await assert.rejects(client({ connectInBackground: 'yes' }), { name: 'InvalidArgument' });
});

for (const [files, message] of [
  [['cert.pem', 'key.pem'], /refused this client's certificate/],
  [['ca.pem'], /`ca` must be the CA of the cell/],
] as const) {
  test(`another cell's ${files[0]} is reported at the first use`, async () => {
    const copy = join(cell, `wrong-${files[0]}`);
    await cp(join(cell, 'client'), copy, { recursive: true });
    for (const file of files) {
      await cp(join(foreign, 'client', file), join(copy, file));
    }
    const timeouts = { connectTimeout: 100, requestTimeout: 100 };
    const own = await client({
      connectInBackground,
      config: join(copy, 'client.toml'),
      ...timeouts,
    });
    await until(() => /certificate|trusted/.test(own.state().trouble ?? ''));
    await assert.rejects(own.lock('refused'), message);
    await assert.rejects(own.who('refused'), message);
  });
}

test('a test cell takes the option too', async () => {
  await using memory = await startCell();
  const own = await memory.connect({ connectInBackground });
  await own.withLock('early', { wait: 0 }, () => {});
});
