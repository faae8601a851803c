/** Outcomes of `fenced` that the contract's programs cannot express, and objects after a block. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { writeFileSync } from 'node:fs';
import { connect, type Socket } from 'node:net';
import { join } from 'node:path';
import { type TestContext, test } from 'node:test';
import { inspect } from 'node:util';
import { Redis } from 'ioredis';
import type { Lock } from 'lockd';
import postgresJs, { type TransactionSql } from 'postgres';
import { breakLock, client, directory } from './cell.js';
import { postgres, redis as startRedis } from './databases.js';
import { countFlights } from './flights.js';
import { LIBRARIES, postgresUrl } from './libraries.js';
import { atEnd } from './programs.js';

const own = await client();
const [ofPostgres, ofRedis] = await Promise.all([postgres(), startRedis()]);
const ports = { postgres: ofPostgres, redis: ofRedis };
const pool = postgresJs(postgresUrl(ports.postgres), { max: 2, onnotice() {} });
atEnd(() => pool.end());
let lastItem = 0;

const locked = <T>(work: (lock: Lock, item: number) => Promise<T>) => {
  const item = ++lastItem;
  return own.withLock(`items/${item}`, {}, (lock) => work(lock, item));
};

const insert = (item: number) => `INSERT INTO items VALUES (${item})`;
const inPostgres = async (item: number) =>
  (await pool`SELECT FROM items WHERE id = ${item}`).count === 1;

async function lose(lock: Lock): Promise<void> {
  await Promise.all([once(lock.lost, 'abort'), breakLock(lock.name, '--now')]);
}

function redis(test: TestContext): Redis {
  const shared = new Redis(ports.redis, '127.0.0.1');
  test.after(() => shared.disconnect());
  return shared;
}

test('a failed acquisition after a commit is not reported as rolled back', async () => {
  const other = await client();
  const job = locked(async (lock, item) => {
    await lock.fenced(pool, (db) => db.unsafe(insert(item)));
    await other.withLock(lock.name, { wait: 0 }, async () => {});
  });
  await assert.rejects(job, { code: 'NOT_AVAILABLE', outcome: 'committed' });
});

test('the outcome of a loss covers the work in the blocks that the error has left', async () => {
  const job = locked(async (lock, item) => {
    await lock.fenced(pool, (db) => db.unsafe(insert(item)));
    await lock
      .fenced(pool, () => lose(lock))
      .catch((error) => {
        assert.equal(error.outcome, 'rolled-back');
        throw error;
      });
  });
  await assert.rejects(job, { name: 'LockLost', outcome: 'committed' });
});

test('a connection that breaks during the commit has an unknown outcome', async (test) => {
  let socket: Socket | undefined;
  const options = {
    socket() {
      socket = connect(ports.postgres, '127.0.0.1');
      return socket;
    },
    debug: (_: number, text: string) => text === 'commit' && socket?.destroy(),
  };
  const sql = postgresJs(postgresUrl(ports.postgres), options);
  test.after(() => sql.end());
  const job = locked((lock, item) => lock.fenced(sql, (db) => db.unsafe(insert(item))));
  await assert.rejects(job, { name: 'UnknownError', message: /the commit/, outcome: 'unknown' });
});

test('a commit that the server refuses is rolled back', async () => {
  await pool`CREATE TABLE deferred (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)`;
  const job = locked(async (lock) => {
    const twice = lock.fenced(pool, (db) => db`INSERT INTO deferred VALUES (1), (1)`);
    await assert.rejects(twice, { code: '23505' });
    await lose(lock);
  });
  await assert.rejects(job, { name: 'LockLost', outcome: 'rolled-back' });
});

test('a loss is never reported as rolled back after Redis commands', async (test) => {
  const job = locked((lock) =>
    lock.fenced(redis(test), async (db) => {
      await db.set('free', 1);
      await lose(lock);
      assert.equal(lock.lost.reason.outcome, 'unknown');
    }),
  );
  await assert.rejects(job, { name: 'LockLost', outcome: 'unknown' });
});

test('a command from the option `scripts` of ioredis works in the block', async (test) => {
  const take = { numberOfKeys: 1, lua: "return redis.call('decr', KEYS[1])" };
  const shared = new Redis(ports.redis, '127.0.0.1', { scripts: { take } });
  test.after(() => shared.disconnect());
  const scripted = shared as Redis & { take(key: string): Promise<number> };
  const job = (lock: Lock) => lock.fenced(scripted, (db) => db.take('order:7'));
  assert.equal(await own.withLock('orders/7', {}, job), -1);
});

test('a stalled holder cannot use the next connection of its slot', async (test) => {
  const sql = postgresJs(postgresUrl(ports.postgres), { max: 1 });
  test.after(() => sql.end({ timeout: 0 }));
  const [first, stale, next] = [++lastItem, ++lastItem, ++lastItem];
  const lock = await own.lock('items/stalled');
  const transaction = await lock.fenced(sql);
  await transaction.connection`INSERT INTO items VALUES (${first})`;
  await breakLock(lock.name, '--now');
  await own.withLock(lock.name, {}, (successor) => successor.fenced(pool, () => {}));
  await locked((other) =>
    other.fenced(sql, async (tx) => {
      await tx`INSERT INTO items VALUES (${next})`;
      await assert.rejects(transaction.connection`INSERT INTO items VALUES (${stale})`);
      await assert.rejects(transaction.commit(), { name: 'LockLost', outcome: 'rolled-back' });
    }),
  );
  const stored = await Promise.all([first, stale, next].map(inPostgres));
  assert.deepEqual(stored, [false, false, true]);
});

for (const [name, [server, connect]] of Object.entries(LIBRARIES)) {
  test(`${name}: no ticket appears in a lock, a transaction or a refusal`, async (test) => {
    const library = await connect(ports[server]);
    test.after(() => library.close());
    const assertHidden = (lock: Lock, value: unknown) => {
      const text = inspect(value, { depth: 8, maxStringLength: null });
      assert(!text.includes(lock.ticket.slice(-40)), text);
      return true;
    };
    await locked(async (lock) => {
      await using transaction = await lock.fenced(library.target);
      assertHidden(lock, [lock, { ...lock }, transaction]);
      assertHidden(lock, [inspect(lock, { showHidden: true, getters: true }), `${lock}`]);
      await transaction.commit();
    });
    // The gateway refuses the ticket of a shared lock.
    await using shared = await own.lock(`orders/${++lastItem}`, { shared: true });
    const refused = library.fenced(shared, () => assert.fail('it ran'));
    await assert.rejects(refused, (error) => /not held exclusively/.test(inspect(error)));
    await assert.rejects(refused, (error) => assertHidden(shared, error));
  });
}

test('an unawaited release follows the open transaction', async () => {
  const lock = await own.lock(`items/${++lastItem}`);
  await lock.fenced(pool, async () => {
    await lock.release({ wait: false });
    await assert.rejects(own.lock(lock.name, { wait: 0 }), /items/);
  });
  await own.withLock(lock.name, { wait: 0 }, () => {});
});

const DISCONNECT = 'SELECT pg_terminate_backend(pg_backend_pid())';
const file = join(directory, 'commit.sql');
writeFileSync(file, 'COMMIT');

const ENDS: Record<string, (db: TransactionSql) => Promise<unknown>> = {
  'a COMMIT': (db) => db`COMMIT`,
  'an END': (db) => db`END`,
  'a chained commit': (db) => db.unsafe('COMMIT AND CHAIN'),
  'a COMMIT in a file': (db) => db.file(file),
  "a COMMIT in a fragment of the pool's `sql`": (db) => db`${pool`COMMIT AND CHAIN`}`,
  'a COMMIT and an error in one text': (db) => db.unsafe('COMMIT; BEGIN; SELECT 1 / 0'),
  'a COMMIT and a broken connection in one text': (db) => db.unsafe(`COMMIT; ${DISCONNECT}`),
  'a file with a COMMIT, and a broken connection': (db) =>
    db.file(file).then(() => db.unsafe(DISCONNECT)),
};
for (const [what, end] of Object.entries(ENDS)) {
  test(`the outcome after ${what} is unknown`, async () => {
    const job = locked((lock, item) =>
      lock.fenced(pool, (db) => db.unsafe(insert(item)).then(() => end(db))),
    );
    await assert.rejects(job, { name: 'UnknownError', outcome: 'unknown' });
    assert(await inPostgres(lastItem));
  });
}

test('a write after a COMMIT statement is refused, also without a guard rule', async () => {
  const job = locked((lock) =>
    lock.fenced(pool, async (db) => {
      await db`COMMIT`;
      await db`INSERT INTO plain_items VALUES (1)`;
    }),
  );
  await assert.rejects(job, { outcome: 'unknown', message: /ended the transaction/ });
  assert.equal((await pool`SELECT FROM plain_items`).count, 0);
});

test('a file, and a fragment that looks like an end, do not prevent the commit', async () => {
  const harmless = join(directory, 'select.sql');
  writeFileSync(harmless, 'SELECT 1');
  await locked((lock, item) =>
    lock.fenced(pool, async (db) => {
      await db.file(harmless);
      await db`INSERT INTO items VALUES (CASE WHEN true THEN ${item}::int ${db`END`})`;
    }),
  );
  assert(await inPostgres(lastItem));
});

test("a block that calls the library's `rollback` fails", async () => {
  const job = locked((lock, item) =>
    lock.fenced(pool, (db) => db.unsafe(insert(item)).then(() => db.rollback())),
  );
  await assert.rejects(job, { code: 'TRANSACTION_ROLLED_BACK' });
  assert.equal(await inPostgres(lastItem), false);
});

test('a fenced write of Postgres.js takes 5 round trips', async (test) => {
  const counter = await countFlights(ports.postgres);
  const sql = postgresJs(postgresUrl(counter.port), { max: 1 });
  test.after(() => sql.end());
  await locked(async (lock) => {
    for (let round = 0; round < 3; round++) {
      counter.flights = 0;
      await lock.fenced(sql, (db) => db`INSERT INTO items VALUES (${++lastItem})`);
    }
  });
  assert.equal(counter.flights, 5);
});
