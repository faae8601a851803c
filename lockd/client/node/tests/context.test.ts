/** A lock's async context reaches the work of its block, and no other work. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { Agent, createServer, get } from 'node:http';
import type { AddressInfo } from 'node:net';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { fence, type Lock, withoutLocks } from 'lockd';
import { startCell } from 'lockd/testing';
import { breakLock, client } from './cell.js';
import { behind, postgres } from './databases.js';
import { pgPool } from './libraries.js';
import { atEnd } from './programs.js';

const own = await client();
const port = await postgres();
const pool = fence(pgPool(port));
/** Work that loses its context runs unfenced on this pool, and gets no error. */
const lax = fence(pgPool(behind.get(port) as number), { strict: false });
atEnd(() => Promise.all([pool.end(), lax.end()]));
let lastItem = 0;

/** `items` has a guard rule, so a successful insert proves that a ticket was presented. */
const insert = (table = 'items') => `INSERT INTO ${table} VALUES (${++lastItem})`;

/** Returns the result of `work`, which a listener starts when the lock is lost. */
function onLoss(lock: Lock, work: () => Promise<unknown>): Promise<unknown> {
  return new Promise((resolve) => lock.lost.addEventListener('abort', () => resolve(work())));
}

test("a listener in a lock's block cannot write after the loss", async () => {
  const job = own.withLock('listened', {}, async (lock) => {
    const late = onLoss(lock, () => lax.query(insert('plain_items')));
    const recorded = onLoss(lock, () => withoutLocks(() => lax.query('SELECT 1')));
    await Promise.all([late, recorded, breakLock('listened')]);
  });
  await assert.rejects(job, { name: 'LockLost', message: /belongs in `withoutLocks`/ });
  assert.equal((await lax.query(`SELECT FROM plain_items WHERE id = ${lastItem}`)).rowCount, 0);
});

test('a listener does not get the context of the code that closes the client', async () => {
  await using cell = await startCell();
  const closed = await cell.connect();
  const lock = await closed.lock('closed');
  const late = lock.lend(() => onLoss(lock, () => lax.query(insert('plain_items'))));
  await Promise.all([
    assert.rejects(late, { name: 'LockLost' }),
    withoutLocks(() => closed.close()),
  ]);
});

test('the lock reaches timers, thenables and the disposal of `await using`', async () => {
  const write = () => pool.query(insert());
  await own.withLock('items/1', {}, async (lock) => {
    for (const schedule of [setTimeout, setImmediate, queueMicrotask, process.nextTick]) {
      await new Promise((resolve) => schedule(() => resolve(write())));
    }
    // biome-ignore lint/suspicious/noThenProperty: the query builders of ORMs are thenables.
    await { then: (resolve: (it: unknown) => void) => resolve(write()) };
    {
      await using _inner = await own.lock('inner');
      await using _writer = { [Symbol.asyncDispose]: async () => void (await write()) };
      await sleep(1);
    }
    await write();
    assert.equal(lock.fencedTransactions, 7);
  });
  await assert.rejects(write(), { name: 'NoLock' });
});

test("a request cannot take the kept lock of its connection's previous request", async (test) => {
  const db = await pool.connect();
  await withoutLocks(() => db.query('BEGIN'));
  const server = createServer((_, response) => {
    own
      .withLock('items/2', { wait: 0 }, () => db.query(insert()))
      .then(
        () => response.writeHead(200).end(),
        (error) => response.writeHead(error.code === 'NOT_AVAILABLE' ? 409 : 500).end(),
      );
  });
  server.keepAliveTimeout = 0;
  const agent = new Agent({ keepAlive: true, maxSockets: 1 });
  test.after(async () => {
    agent.destroy();
    server.close();
    await db.query('ROLLBACK');
    db.release();
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const request = async () => {
    const { port } = server.address() as AddressInfo;
    const [response] = await once(get({ host: '127.0.0.1', port, agent }), 'response');
    await once(response.resume(), 'end');
    return response.statusCode;
  };
  assert.deepEqual([await request(), await request()], [200, 409]);
});
