/** Which transaction an inner `fenced` runs in, and what becomes of its lock. */

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { drizzle } from 'drizzle-orm/node-postgres';
import knex from 'knex';
import { Kysely, PostgresDialect } from 'kysely';
import {
  type Client,
  type Database,
  Deadlock,
  type Fenced,
  InvalidArgument,
  type Lock,
} from 'lockd';
import PQueue from 'p-queue';
import pg from 'pg';
import postgresJs from 'postgres';
import { client } from './cell.js';
import { postgres } from './databases.js';
import { postgresUrl } from './libraries.js';
import { atEnd } from './programs.js';

const own = await client();
const url = postgresUrl(await postgres());
const pool = new pg.Pool({ connectionString: url });
atEnd(() => pool.end());
let lastOrder = 0;

const insert = (order: number) => `INSERT INTO ledger (order_id, token) VALUES (${order}, 1)`;

async function isStored(order: number): Promise<boolean> {
  return (await pool.query('SELECT 1 FROM ledger WHERE order_id = $1', [order])).rowCount === 1;
}

function locked<T>(work: (lock: Lock) => Promise<T>, order = ++lastOrder, by = own): Promise<T> {
  return by.withLock(`orders/${order}`, {}, work);
}

/** Calls `nest` in a block that then fails, and returns whether the inner write has survived. */
async function survives(nest: (job: () => Promise<unknown>) => unknown, by: Client = own) {
  const order = ++lastOrder;
  const job = () => locked((lock) => lock.fenced(pool, (db) => db.query(insert(order))), order, by);
  const work = async () => {
    await nest(job);
    throw new RangeError('declined');
  };
  await assert.rejects(
    locked((lock) => lock.fenced(pool, work)),
    RangeError,
  );
  return await isStored(order);
}

const AWAITED: Record<string, (job: () => Promise<unknown>) => unknown> = {
  directly: (job) => job(),
  'through an async function': async (job) => job(),
  'through then and finally': (job) => job().then(String).finally(String),
  'through Promise.all': (job) => Promise.all([job()]),
  'through Promise.allSettled': (job) => Promise.allSettled([job()]),
  'through Promise.race': (job) => Promise.race([job(), new Promise(() => {})]),
  'through Promise.any': (job) => Promise.any([job()]),
  'after a sleep': (job) => sleep(1).then(job),
  'through a timer that resolves a promise': (job) =>
    new Promise((resolve) => setTimeout(() => resolve(job()))),
  'through a promise of its own': (job) =>
    new Promise((resolve, reject) => job().then(resolve, reject)),
  'through catch': (job) => job().catch(assert.fail),
  'through another lock': (job) => locked(job),
  'through a locked function': (job) => own.locked(`orders/${++lastOrder}`)(job)(),
  'through for await': async (job) => {
    async function* jobs() {
      yield await job();
    }
    for await (const _ of jobs());
  },
  'in the body of for await': async (job) => {
    for await (const _ of [sleep(1)]) {
      await job();
    }
  },
  'through a transaction of Kysely': (job) =>
    new Kysely({ dialect: new PostgresDialect({ pool }) }).transaction().execute(job),
  'through a block on another pool': async (job) => {
    const other = new pg.Pool({ connectionString: url });
    await locked((lock) => lock.fenced(other, job));
    await other.end();
  },
};

for (const [how, nest] of Object.entries(AWAITED)) {
  test(`a block that is awaited ${how} joins the transaction`, async () => {
    assert.equal(await survives(nest), false);
  });
}

test('a block that is awaited only after a slow statement joins the transaction', async () => {
  const work = async (db: pg.PoolClient) => {
    const inner = locked((lock) => lock.fenced(pool, (it) => it === db));
    // Longer than an inner block waits for an idle outer one.
    await db.query('SELECT pg_sleep(0.4)');
    return await inner;
  };
  assert.equal(await locked((lock) => lock.fenced(pool, work)), true);
});

/** Returns whether an inner block in a savepoint of the outer one gets the outer transaction. */
async function joinsInSavepoint<D extends Database>(
  database: D,
  savepoint: (outer: Fenced<D>, work: () => Promise<boolean>) => PromiseLike<unknown>,
): Promise<unknown> {
  const work = async (outer: Fenced<D>) =>
    await savepoint(outer, () => locked((lock) => lock.fenced(database, (it) => it === outer)));
  return await locked((lock) => lock.fenced(database, work));
}

test('a block that is awaited in a savepoint joins the transaction', async (test) => {
  const [orm, sql] = [knex({ client: 'pg', connection: url }), postgresJs(url)];
  test.after(() => Promise.all([orm.destroy(), sql.end()]));
  const joined = [
    await joinsInSavepoint(orm, (trx, work) => trx.transaction(work)),
    await joinsInSavepoint(orm, (trx, work) => trx.transaction((it) => it.savepoint(work))),
    await joinsInSavepoint(drizzle(pool), (tx, work) => tx.transaction(work)),
    await joinsInSavepoint(sql, (tx, work) => tx.savepoint(work)),
  ];
  assert.deepEqual(joined, [true, true, true, true]);
});

/** Runs `job` as the job of another request, after one of the caller's own. */
async function throughQueue(job: () => Promise<unknown>): Promise<void> {
  const queue = new PQueue({ concurrency: 1 });
  await Promise.all([queue.add(async () => {}), queue.add(job)]);
}

test('a job that a queue runs in the context of a block commits by itself', async () => {
  const warned = once(process, 'warning');
  assert.equal(await survives(throughQueue), true);
  assert.equal((await warned)[0].code, 'LOCKD_OWN_TRANSACTION');
});

test('a block that has not joined does not wait for the outer one for ever', async (test) => {
  const small = new pg.Pool({ connectionString: url, max: 1 });
  test.after(() => small.end());
  const order = ++lastOrder;
  const nest = (on: pg.Pool, first: string, second: string, inner?: number) =>
    locked((outer) =>
      outer.fenced(on, async (db) => {
        await db.query(first);
        await throughQueue(() =>
          locked((lock) => lock.fenced(on, (it) => it.query(second)), inner),
        );
      }),
    );
  const exclusive = 'SELECT pg_advisory_xact_lock(1)';
  await Promise.all([
    assert.rejects(nest(small, 'SELECT 1', insert(order), order), {
      code: 'DEADLOCK',
      message: /for a connection/,
    }),
    assert.rejects(nest(pool, exclusive, exclusive), { code: 'DEADLOCK', message: /locked row/ }),
  ]);
  // The abandoned block is ahead of this statement in the pool's queue.
  await small.query('SELECT 1');
  assert.equal(await isStored(order), false);
});

test('an event listener commits by itself', async () => {
  const nest = (job: () => Promise<unknown>) => {
    const events = new EventEmitter();
    events.on('paid', () => job().then(() => events.emit('shipped')));
    events.emit('paid');
    return once(events, 'shipped');
  };
  assert.equal(await survives(nest), true);
});

test('the setting nesting joins always or never', async () => {
  assert.equal(await survives(throughQueue, await client({ nesting: 'context' })), false);
  assert.equal(await survives((job) => job(), await client({ nesting: 'explicit' })), true);
  await assert.rejects(client({ nesting: 'never' as never }), /`nesting` must be one of/);
});

test('another wrapper of the same pool joins, or is refused', async () => {
  const [orm, order] = [drizzle(pool), ++lastOrder];
  const work = async () => {
    await locked((lock) => lock.fenced(pool, (db) => db.query(insert(order))), order);
    throw new RangeError('declined');
  };
  await assert.rejects(
    locked((lock) => lock.fenced(orm, work)),
    RangeError,
  );
  assert.equal(await isStored(order), false);
  const inOrm = () => locked((lock) => lock.fenced(orm, () => assert.fail('it ran')));
  await assert.rejects(
    locked((lock) => lock.fenced(pool, inOrm)),
    InvalidArgument,
  );
});

test('a second lock joins a serializable transaction that has not read yet', async (test) => {
  const orm = knex({ client: 'pg', connection: url });
  test.after(() => orm.destroy());
  const order = ++lastOrder;
  const work = (outer: knex.Knex.Transaction) =>
    locked(
      (lock) =>
        lock.fenced(outer, async () => {
          await outer.raw(insert(order));
          return (await outer.raw('SHOW transaction_isolation')).rows;
        }),
      order,
    );
  const rows = await locked((lock) => lock.fenced(orm, work, { isolationLevel: 'serializable' }));
  assert.deepEqual(rows, [{ transaction_isolation: 'serializable' }]);
  assert(await isStored(order));
});

test('a second lock keeps the writes of a method that was bound before the block', async (test) => {
  const single = new pg.Client(url);
  await single.connect();
  test.after(() => single.end());
  const [query, order] = [single.query.bind(single), ++lastOrder];
  const work = async (db: pg.Client) => {
    await query(insert(order));
    await locked((lock) => lock.fenced(db, () => {}));
  };
  await locked((lock) => lock.fenced(single, work), order);
  assert(await isStored(order));
});

test('a commit releases the inner locks, which then do not count towards the limit', async () => {
  const batch = async (db: pg.PoolClient) => {
    for (let count = 0; count < 20; count++) {
      const order = ++lastOrder;
      await locked((lock) => lock.fenced(db, () => db.query(insert(order))), order);
      await db.query('COMMIT');
      assert.deepEqual((await own.who(`orders/${order}`)).holders, []);
      assert(await isStored(order));
    }
  };
  await locked((lock) => lock.fenced(pool, batch));
});

for (const isParallel of [false, true]) {
  test(`a lock that the own transaction keeps is a deadlock (parallel: ${isParallel})`, async () => {
    const order = ++lastOrder;
    const twice = async (db: pg.PoolClient) => {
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

test('another request waits for a lock that a transaction keeps', async () => {
  const order = ++lastOrder;
  let waiting: Promise<unknown> | undefined;
  const work = async (db: pg.PoolClient) => {
    await locked((lock) => lock.fenced(db, () => {}), order);
    waiting = locked(async () => {}, order);
    // Longer than the interval at which a waiter looks for a deadlock.
    await db.query('SELECT pg_sleep(0.3)');
  };
  await locked((lock) => lock.fenced(pool, work));
  await waiting;
});
