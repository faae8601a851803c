/** Which transaction an inner `fenced` runs in, and what becomes of its lock. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { describe, test } from 'node:test';
import { Deadlock, type Lock, withoutLocks } from 'lockd';
import postgresJs, { type TransactionSql } from 'postgres';
import { client } from './cell.js';
import { postgres } from './databases.js';
import { postgresUrl } from './libraries.js';
import { atEnd } from './programs.js';

const own = await client();
const pool = postgresJs(postgresUrl(await postgres()));
atEnd(() => pool.end());
let lastOrder = 0;

const insert = (order: number) => `INSERT INTO ledger (order_id, token) VALUES (${order}, 1)`;

async function isStored(order: number): Promise<boolean> {
  return (await pool.unsafe('SELECT 1 FROM ledger WHERE order_id = $1', [order])).count === 1;
}

function locked<T>(work: (lock: Lock) => Promise<T>, order = ++lastOrder): Promise<T> {
  return own.withLock(`orders/${order}`, {}, work);
}

/** Calls `nest` in a block that then fails, and returns whether the inner write has survived. */
async function survives(
  nest: (outer: TransactionSql, job: (on: object) => Promise<unknown>) => Promise<unknown>,
) {
  const order = ++lastOrder;
  const write = (db: object) => (db as TransactionSql).unsafe(insert(order));
  const work = async (outer: TransactionSql) => {
    await nest(outer, (on) => locked((lock) => lock.fenced(on, write), order));
    throw new RangeError('declined');
  };
  await assert.rejects(
    locked((lock) => lock.fenced(pool, work)),
    RangeError,
  );
  return await isStored(order);
}

test("a block that gets the outer block's object joins the transaction", async () => {
  assert.equal(await survives((outer, job) => job(outer)), false);
});

test("a block that gets a savepoint's object joins the transaction", async () => {
  assert.equal(await survives((outer, job) => outer.savepoint(job)), false);
  assert.equal(await survives((outer, job) => outer.begin((it) => it.savepoint('a', job))), false);
});

test('a block that gets the pool again is refused', async () => {
  const refused = { name: 'InvalidArgument', message: /outer block's object.*`withoutLocks`/ };
  assert.equal(await survives((_, job) => assert.rejects(job(pool), refused)), false);
  await withoutLocks(() => survives((_, job) => assert.rejects(job(pool), refused)));
});

test('a block in `withoutLocks` has a transaction of its own', async () => {
  assert.equal(await survives((_, job) => withoutLocks(() => job(pool))), true);
  const inService = () => survives((_, job) => withoutLocks(() => job(pool)));
  assert.equal(await withoutLocks(inService), true);
});

test('an inner block that outlives the outer one prevents the commit', async () => {
  const [order, events] = [++lastOrder, new EventTarget()];
  const job = async (lock: Lock) => {
    const work = async (db: TransactionSql) => {
      await db.unsafe(insert(order));
      lock.fenced(db, () => once(events, 'end'));
    };
    await assert.rejects(lock.fenced(pool, work), /outlives/);
    events.dispatchEvent(new Event('end'));
  };
  await locked(job, order);
  assert.equal(await isStored(order), false);
});

test('a second lock joins a serializable transaction that has not read yet', async () => {
  const order = ++lastOrder;
  const inner = async (db: TransactionSql) => {
    await db.unsafe(insert(order));
    return [...(await db`SHOW transaction_isolation`)];
  };
  const work = (outer: TransactionSql) => locked((lock) => lock.fenced(outer, inner), order);
  const rows = await locked((lock) => lock.fenced(pool, work, { isolationLevel: 'serializable' }));
  assert.deepEqual(rows, [{ transaction_isolation: 'serializable' }]);
  assert(await isStored(order));
});

test('a write that starts while a second lock joins is kept', async () => {
  await using second = await own.lock(`orders/${++lastOrder}`);
  const order = ++lastOrder;
  const work = (db: TransactionSql) => [
    second.fenced(db, () => {}),
    db.unsafe(insert(order)).execute(),
  ];
  await locked((lock) => lock.fenced(pool, work), order);
  assert(await isStored(order));
});

// Each of these waits lasts 10 s.
describe('a wait for a kept lock', { concurrency: true }, () => {
  for (const isParallel of [false, true]) {
    test(`a lock that the own transaction keeps is a deadlock (parallel: ${isParallel})`, async () => {
      const order = ++lastOrder;
      const twice = async (db: TransactionSql) => {
        const job = () => locked((lock) => lock.fenced(db, () => {}), order);
        await (isParallel ? Promise.all([job(), job()]) : job().then(job));
      };
      await assert.rejects(
        locked((lock) => lock.fenced(pool, twice)),
        Deadlock,
      );
      assert.deepEqual(await own.who(`orders/${order}`), { holders: [], waiters: [] });
    });
  }

  test('a lock that an `await using` transaction keeps is not awaited for ever', async () => {
    const order = ++lastOrder;
    await using outer = await own.lock(`orders/${++lastOrder}`);
    await using transaction = await outer.fenced(pool);
    const job = () => locked((lock) => lock.fenced(transaction.connection, () => {}), order);
    await job();
    await assert.rejects(job, Deadlock);
    await transaction.commit();
  });
});

test('another request waits for a lock that a transaction keeps', async () => {
  const order = ++lastOrder;
  let waiting: Promise<unknown> | undefined;
  const work = async (db: TransactionSql) => {
    await locked((lock) => lock.fenced(db, () => {}), order);
    waiting = locked(async () => {}, order);
    // Longer than the interval at which a waiter looks for a deadlock.
    await db.unsafe('SELECT pg_sleep(0.3)');
  };
  await locked((lock) => lock.fenced(pool, work));
  await waiting;
});
