/** What there is to lock, and what is thrown when it is taken. */

import assert from 'node:assert/strict';
import { createSocket } from 'node:dgram';
import { once } from 'node:events';
import { cp, readdir, readFile, rm, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { pathToFileURL } from 'node:url';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { connect, Deadlock, InvalidArgument, NotAvailable, RetryError, TimedOut } from 'lockd';
import { breakLock, client, config, directory, operate } from './cell.js';
import { freePort } from './ports.js';

const own = await client();
const other = await client({ description: 'nightly import', labels: { team: 'billing' } });

/** A configuration of a test's own. */
async function copyOfConfig(name: string): Promise<string> {
  await cp(dirname(config), join(directory, name), { recursive: true });
  return join(directory, name, 'client.toml');
}

test('a lock has a token that rises, and a ticket', async () => {
  const first = await own.lock('orders/42', { wait: 5000 });
  first.check();
  assert.match(first.ticket, /^lk1\./);
  await first.release();
  await first.release(); // nothing is left to give back
  assert.throws(() => first.check(), { code: 'LOCK_LOST', message: /orders\/42: it was released/ });
  const second = await own.lock('orders/42');
  assert(second.token > first.token);
  await second.release();
});

test('a lock that is taken is not available', async () => {
  await using _ = await own.lock('taken');
  await assert.rejects(other.lock('taken', { wait: 0 }), {
    name: 'NotAvailable',
    code: 'NOT_AVAILABLE',
    message: /lock "taken" is held by session/,
  });
  const late = other.lock('taken', { wait: 50 });
  await assert.rejects(late, (error) => error instanceof NotAvailable && error instanceof TimedOut);
});

test('a lock is held as long as a block or a function runs', async () => {
  {
    await using _ = await own.lock('block');
    await assert.rejects(other.lock('block', { wait: 0 }), NotAvailable);
  }
  const held = await other.withLock('block', { wait: 0 }, (lock) => lock.name);
  assert.equal(held, 'block');
  const failing = own.withLock('block', { wait: 0 }, () => Promise.reject(new Error('no disk')));
  await assert.rejects(failing, /no disk/);
  await (await own.lock('block', { wait: 0 })).release();
});

async function collectGarbage(): Promise<void> {
  await sleep(1);
  setFlagsFromString('--expose-gc');
  runInNewContext('gc')();
}

test('a lock is held although no variable has it', async () => {
  await own.lock('forgotten');
  await collectGarbage();
  await assert.rejects(other.lock('forgotten', { wait: 100 }), TimedOut);
});

test('closing one client does not release the lost lock of another', async () => {
  const lock = new WeakRef(await own.lock('still stopping'));
  const check = async () => lock.deref()?.check();
  const isHeld = async () => (await check().catch(() => 'lost')) !== 'lost';
  await breakLock('still stopping');
  // Reading `lost` would keep the lock from the garbage collector.
  while (await isHeld()) {
    await sleep(10);
  }
  await (await connect({ config })).close();
  await collectGarbage();
  await assert.rejects(check, /broken by an operator/);
});

test('a closed client leaves no thread, whatever it held', { timeout: 60_000 }, async (test) => {
  const threads = async () => {
    const tasks = await readdir('/proc/self/task');
    const names = tasks.map((task) => readFile(`/proc/self/task/${task}/comm`, 'utf8'));
    const found = await Promise.allSettled(names);
    return found.filter((it) => it.status === 'fulfilled' && it.value === 'lockd-client\n').length;
  };
  const before = await threads();
  const use = async () => {
    await using closing = await connect({ config });
    await closing.lock('never released');
  };
  await use();
  while ((await threads()) > before && !test.signal.aborted) {
    await collectGarbage();
  }
});

test('a signal gives up the wait and the place in the queue', async () => {
  const lock = await own.lock('queue');
  await assert.rejects(other.lock('queue', { signal: AbortSignal.timeout(100) }), {
    name: 'TimeoutError',
  });
  // The cancellation is sent in the background, so a release by another client could overtake it.
  while ((await other.who('queue')).waiters.length > 0) {
    await sleep(10);
  }
  await lock.release();
  await (await own.lock('queue', { wait: 0 })).release();
  await assert.rejects(own.lock('queue', { signal: AbortSignal.abort('too late') }), /too late/);
});

test('readers share a lock, and a semaphore has so many permits', async () => {
  await using _ = await own.lock('report', { shared: true });
  await using _beside = await other.lock('report', { shared: true, wait: 0 });
  await assert.rejects(other.lock('report', { wait: 0 }), NotAvailable);

  await using one = await own.semaphore('workers', 2);
  await using two = await other.semaphore('workers', 2);
  assert.deepEqual(new Set([one.slot, two.slot]), new Set([0, 1]));
  await assert.rejects(own.semaphore('workers', 2, { wait: 0 }), NotAvailable);
});

test('all of several locks are held together, or the first that is free', async () => {
  await using all = await own.allOf(['account/1', 'account/2'], { shared: ['rates'] });
  assert.deepEqual([...all.tokens.keys()].sort(), ['account/1', 'account/2', 'rates']);
  await assert.rejects(other.allOf(['account/2', 'account/3'], { wait: 0 }), NotAvailable);
  await using any = await other.anyOf(['account/1', 'account/3']);
  assert.equal(any.name, 'account/3');
});

test('owners hold a lock more than once, and never wait for each other', async () => {
  await using outer = await own.lock('a', { owner: 'one', reentries: 2 });
  await using inner = await own.lock('a', { owner: 'one', reentries: 2, wait: 0 });
  assert.equal(inner.token, outer.token);
  await using _ = await own.lock('b', { owner: 'two' });
  const waiting = new AbortController();
  const wait = own.lock('b', { owner: 'one', signal: waiting.signal });
  await assert.rejects(own.lock('a', { owner: 'two' }), Deadlock);
  waiting.abort();
  await assert.rejects(wait, { name: 'AbortError' });
});

test('what is not allowed is an invalid argument', async () => {
  await assert.rejects(own.lock(''), InvalidArgument);
  await assert.rejects(own.lock('a', { wait: -1 }), /`wait` is -1 ms/);
  await assert.rejects(own.lock('a', { delayAfterExpiry: -1 }), /`delayAfterExpiry` is -1 ms/);
  await assert.rejects(own.lock('a', { barging: 'yes' as never }), /Options\.barging/);
  await assert.rejects(connect({ config, requestTimeout: 0 }), /`request_timeout` is zero/);
  await assert.rejects(connect({ config, ttl: 100 }), /`ttl` is 100ms: it must lie in/);
  await assert.rejects(connect({ config: '/nowhere/client.toml' }), {
    code: 'DEFINITE',
    message: /cannot read \/nowhere\/client\.toml/,
  });
});

test('a client goes on with a configuration that is read again', async () => {
  const copy = await copyOfConfig('reloaded');
  const start = process.cwd();
  process.chdir(dirname(copy));
  await using reloaded = await connect({ config: 'client.toml' });
  process.chdir(start);
  await using lock = await reloaded.lock('reloaded');
  await reloaded.reload();
  await rm(copy);
  await assert.rejects(reloaded.reload(), /cannot read/);
  lock.check();
});

test('operators see what a client says of itself', async () => {
  const sessions = await operate('sessions', '--json');
  for (const said of ['nightly import', 'billing', `locks.test.js[${process.pid}]`]) {
    assert(sessions.includes(said), sessions);
  }
});

test('a cell out of reach is worth another try', async () => {
  const silent = createSocket('udp4').bind(await freePort(), '127.0.0.1');
  await once(silent, 'listening');
  const copy = await copyOfConfig('silent');
  const nodes = `nodes = ["127.0.0.1:${silent.address().port}"]`;
  await writeFile(copy, (await readFile(copy, 'utf8')).replace(/nodes = \[[^\]]*\]/, nodes));
  const settings = { config: pathToFileURL(copy), connectTimeout: 200 };
  await assert.rejects(connect(settings), RetryError);
  silent.close();
});
