/** Configuration, misuse, wrappers, `who` and the test cell. */

import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { hostname } from 'node:os';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { pathToFileURL } from 'node:url';
import { connect, currentLock, InvalidArgument, LockLost, NotAvailable, TimedOut } from 'lockd';
import { startCell } from 'lockd/testing';
import { client, config, operate } from './cell.js';

const own = await client({ description: 'shipping', labels: { team: 'shop' } });

test('a path as the argument of connect overrides the environment', async (test) => {
  process.env.LOCKD_CONFIG = config;
  test.after(() => delete process.env.LOCKD_CONFIG);
  await assert.rejects(connect('other.toml'), /cannot read .*other\.toml/);
  await (await connect(pathToFileURL(config), { connectTimeout: 60_000 })).close();
});

test('the default description names the machine', async () => {
  await using plain = await connect(config, { connectTimeout: 60_000 });
  await using lock = await plain.lock('machine');
  const { holders } = await plain.who(lock.name);
  assert.ok(holders[0]?.description.endsWith(`[${process.pid}] on ${hostname()}`));
});

test('one name in place of an array is explained', async () => {
  const refusal = { name: 'InvalidArgument', message: /must be an array of lock names/ };
  await assert.rejects(own.allOf('my-key' as never), refusal);
  await assert.rejects(own.anyOf(['a'], { shared: true as never }), refusal);
});

test('one variable holds a whole identity', async (test) => {
  process.env.LOCKD_IDENTITY = await operate('client', 'export');
  test.after(() => delete process.env.LOCKD_IDENTITY && delete process.env.LOCKD_CONFIG);
  await using connected = await connect({ connectTimeout: 60_000 });
  await connected.reload();
  await (await connected.lock('by identity')).release();
  process.env.LOCKD_CONFIG = config;
  await assert.rejects(connect(), /both set/);
});

test('a key in the place of a path is not repeated', async () => {
  const key = await readFile(join(dirname(config), 'key.pem'), 'utf8');
  const line = key.split('\n')[1] as string;
  await assert.rejects(connect(key), (error: Error) => !error.message.includes(line.slice(0, 16)));
});

test('unknown, mistyped and ineffective options are reported', async () => {
  const misuses: [Promise<unknown>, RegExp][] = [
    [own.lock('a', { timeout: 5 } as never), /`timeout` is not an option of lock/],
    [own.lock('a', 5000 as never), /must be an object, not number/],
    [own.lock('a', { wait: true as never }), /wait/],
    [own.lock('a', { reentries: 2 }), /without `owner`/],
    [own.lock('a', { owner: 'me', reentries: -1 }), /positive integer/],
    [own.lock('a', { signal: new AbortController() as never }), /AbortSignal/],
    [own.semaphore('a', 1.5), /positive integer/],
    [own.semaphore('a', '2' as never), /positive integer, not '2'/],
    [own.semaphore('a', 2, { shared: true } as never), /`shared` is not an option/],
    [own.election('a').campaign({ value: 'x' } as never), /`value` is not an option/],
    [own.withLock('a', (() => {}) as never, undefined as never), /options and a function/],
    [connect({ config, tll: 5 } as never), /`tll` is not an option of connect/],
  ];
  await Promise.all(misuses.map(([call, message]) => assert.rejects(call, message)));
  assert.throws(() => own.locked('a', { wiat: 1 } as never), InvalidArgument);
});

test('who lists holders and waiters', async () => {
  assert.deepEqual(await own.who('listed'), { holders: [], waiters: [] });
  const lock = await own.lock('listed', { metadata: 'here', owner: 'first' });
  const waiting = own.lock('listed', { owner: 'second' });
  while ((await own.who('listed')).waiters.length === 0) {
    await sleep(10);
  }
  const { holders, waiters } = await own.who('listed');
  const told = holders.map((it) => [it.token, it.description, it.labels, `${it.metadata}`]);
  assert.deepEqual(told, [[lock.token, 'shipping', { team: 'shop' }, 'here']]);
  assert.equal(waiters[0]?.owner, 'second');
  await lock.release();
  await (await waiting).release();
});

test('a wrapper or decorator holds the lock during each call', async () => {
  const forOrder = own.locked((id: number) => `orders/${id}`, { wait: 60_000 });
  const ship = forOrder(async (id: number, note: string) => {
    await assert.rejects(own.lock(`orders/${id}`, { wait: 0 }), NotAvailable);
    return `${currentLock().name} ${note}`;
  });
  assert.equal(await ship(7, 'by air'), 'orders/7 by air');

  class Shop {
    prefix = 'under';
    @forOrder
    async ship(_id: number): Promise<string> {
      return `${this.prefix} ${currentLock().name}`;
    }
  }
  assert.equal(await new Shop().ship(7), 'under orders/7');
  const legacy = forOrder({}, 'ship', { value: () => currentLock().name }) as unknown;
  assert.equal(await (legacy as PropertyDescriptor).value(8), 'orders/8');
  assert.throws(currentLock, /outside/);
});

test('a decorator keeps the metadata of the decorators below it', async () => {
  await import('reflect-metadata');
  const guarded = (method: object, _context?: unknown) => {
    Reflect.defineMetadata('guards', ['admin'], Object.assign(method, { route: '/refund' }));
  };
  const locked = own.locked('refunds');
  class Shop {
    @locked
    @guarded
    async refund(): Promise<string> {
      return currentLock().name;
    }
  }
  // Ignore the legacy decorator's result, as NestJS's `applyDecorators` does.
  const descriptor = { value: async () => currentLock().name };
  guarded(descriptor.value);
  locked({}, 'refund', descriptor);
  for (const method of [new Shop().refund, descriptor.value]) {
    assert.deepEqual(Reflect.getOwnMetadata('guards', method), ['admin']);
    assert.equal(Reflect.get(method, 'route'), '/refund');
    assert.equal(await method(), 'refunds');
  }
});

test('the test cell makes a lock get lost', async () => {
  await using cell = await startCell();
  const [first, second] = [await cell.connect(), await cell.connect()];
  const lock = await first.lock('job');
  const { lost } = lock;
  await assert.rejects(second.lock('job', { wait: 20 }), TimedOut);
  await cell.breakLock('job');
  assert(lost.aborted);
  assert.throws(() => lock.check(), LockLost);
  await lock.release().catch(() => {});
  assert((await second.lock('job')).token > lock.token);
});

test('the test cell skips a long wait', async () => {
  await using cell = await startCell();
  const connected = await cell.connect();
  await connected.lock('job');
  const waiting = assert.rejects(connected.lock('job', { wait: 120_000 }), TimedOut);
  while ((await connected.who('job')).waiters.length === 0) {
    await sleep(10);
  }
  await cell.advance(121_000);
  await waiting;
});
