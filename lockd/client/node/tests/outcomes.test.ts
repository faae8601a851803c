/** Outcomes of `fenced` that the contract's programs cannot express, and objects after a block. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { describe, type TestContext, test } from 'node:test';
import { inspect } from 'node:util';
import { drizzle } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import { Redis } from 'ioredis';
import knex from 'knex';
import type { Database, Lock } from 'lockd';
import mysql from 'mysql2/promise';
import pg from 'pg';
import Cursor from 'pg-cursor';
import postgres3 from 'postgres3';
import { breakLock, client } from './cell.js';
import { servers } from './databases.js';
import { countFlights } from './flights.js';
import { LIBRARIES, mysqlOptions, pgPool, postgresUrl } from './libraries.js';
import { atEnd } from './programs.js';

const own = await client();
const ports = await servers();
const pool = pgPool(ports.postgres);
const mysqlPool = mysql.createPool({ ...mysqlOptions(ports.mariadb), connectionLimit: 1 });
atEnd(() => Promise.all([pool.end(), mysqlPool.end()]));
let lastItem = 0;

const locked = <T>(work: (lock: Lock, item: number) => Promise<T>) => {
  const item = ++lastItem;
  return own.withLock(`items/${item}`, {}, (lock) => work(lock, item));
};

const insert = (item: number) => `INSERT INTO items VALUES (${item})`;
const select = (item: number) => `SELECT id FROM items WHERE id = ${item}`;
const inPostgres = async (item: number) => (await pool.query(select(item))).rowCount === 1;
const inMariadb = async (item: number) =>
  (await mysqlPool.query<mysql.RowDataPacket[]>(select(item)))[0].length === 1;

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
    await lock.fenced(pool, (db) => db.query(insert(item)));
    await other.withLock(lock.name, { wait: 0 }, async () => {});
  });
  await assert.rejects(job, { code: 'NOT_AVAILABLE', outcome: 'committed' });
});

test('the outcome of a loss covers the work in the blocks that the error has left', async () => {
  const job = locked(async (lock, item) => {
    await lock.fenced(pool, (db) => db.query(insert(item)));
    await lock
      .fenced(pool, () => lose(lock))
      .catch((error) => {
        assert.equal(error.outcome, 'rolled-back');
        throw error;
      });
  });
  await assert.rejects(job, { name: 'LockLost', outcome: 'committed' });
});

test('a connection that breaks during the commit has an unknown outcome', async () => {
  const job = locked((lock, item) =>
    lock.fenced(pool, async (db) => {
      await db.query(insert(item));
      const { stream } = (db as unknown as pg.Client).connection;
      stream.write = () => Boolean(stream.destroy());
    }),
  );
  await assert.rejects(job, { name: 'UnknownError', outcome: 'unknown' });
});

test('a loss is never reported as rolled back after Redis commands', async (test) => {
  const job = locked((lock) =>
    lock.fenced(redis(test), async (db) => {
      await db.set('free', 1);
      await lose(lock);
    }),
  );
  await assert.rejects(job, { name: 'LockLost', outcome: 'committed' });
});

test('a defined command of ioredis works in the block', async (test) => {
  const shared = redis(test);
  shared.defineCommand('take', { numberOfKeys: 1, lua: "return redis.call('decr', KEYS[1])" });
  const scripted = shared as Redis & { take(key: string): Promise<number> };
  const job = (lock: Lock) => lock.fenced(scripted, (db) => db.take('order:7'));
  assert.equal(await own.withLock('orders/7', {}, job), -1);
});

describe('MariaDB', () => {
  test('a write after DDL has the ticket, and belongs to a transaction', async () => {
    const [kept, undone] = [++lastItem, ++lastItem];
    const work = async (db: mysql.PoolConnection) => {
      await db.query(insert(kept));
      await db.query('CREATE TABLE notes (id int)');
      await db.query(insert(undone));
      throw new RangeError('declined');
    };
    await assert.rejects(
      locked((lock) => lock.fenced(mysqlPool, work)),
      RangeError,
    );
    assert.deepEqual([await inMariadb(kept), await inMariadb(undone)], [true, false]);
  });

  test('the work may begin and commit a transaction itself', async () => {
    await locked(async (lock, item) => {
      await lock.fenced(mysqlPool, async (db) => {
        await db.beginTransaction();
        await db.execute('INSERT INTO items VALUES (?)', [item]);
        await db.commit();
      });
      assert(await inMariadb(item));
    });
  });

  test('a prepared statement cannot write under the next holder', async () => {
    const [early, late] = [++lastItem, ++lastItem];
    const prepare = async (db: mysql.PoolConnection) => {
      const statement = await db.prepare('INSERT INTO items VALUES (?)');
      await statement.execute([early]);
      return statement;
    };
    const statement = await locked((lock) => lock.fenced(mysqlPool, prepare));
    const reuse = () => assert.rejects(statement.execute([late]), /has ended/);
    await locked((lock) => lock.fenced(mysqlPool, reuse));
    assert.deepEqual([await inMariadb(early), await inMariadb(late)], [true, false]);
  });

  test('a stream works, and does not delay the rollback if it is left open', async (test) => {
    const orm = knex({ client: 'mysql2', connection: mysqlOptions(ports.mariadb) });
    test.after(() => orm.destroy());
    const work = async (transaction: knex.Knex.Transaction) => {
      const few = await transaction('counters').where('id', '<', 3).stream().toArray();
      assert.equal(few.length, 3);
      await once(transaction('counters').stream(), 'readable');
      throw new RangeError('a bad row');
    };
    await assert.rejects(
      locked((lock) => lock.fenced(orm, work)),
      RangeError,
    );
  });
});

for (const fails of [false, true]) {
  test(`an open cursor does not delay the end of the block (error: ${fails})`, async () => {
    const item = ++lastItem;
    const work = async (db: pg.PoolClient) => {
      await db.query(insert(item));
      assert.equal((await db.query(new Cursor('SELECT * FROM counters')).read(2)).length, 2);
      if (fails) {
        throw new RangeError('a bad row');
      }
    };
    const job = locked((lock) => lock.fenced(pool, work));
    await (fails ? assert.rejects(job, RangeError) : job);
    assert.equal(await inPostgres(item), !fails);
  });
}

test('a prepared statement of Drizzle cannot write under the next holder', async (test) => {
  const orm = drizzle(new pg.Pool({ connectionString: postgresUrl(ports.postgres), max: 1 }));
  test.after(() => orm.$client.end());
  const [items, id] = [pgTable('items', { id: integer() }), ++lastItem];
  const { statement } = await locked((lock) =>
    lock.fenced(orm, (tx) => ({ statement: tx.insert(items).values({ id }).prepare('late') })),
  );
  await locked((lock) => lock.fenced(orm, () => assert.rejects(statement.execute())));
  assert.equal(await inPostgres(id), false);
});

test('other code cannot use a single connection during a block', async (test) => {
  const ofPg = new pg.Client(postgresUrl(ports.postgres));
  await ofPg.connect();
  const ofMysql = await mysql.createConnection(mysqlOptions(ports.mariadb));
  test.after(() => Promise.all([ofPg.end(), ofMysql.end()]));
  const orm = drizzle(ofPg);
  const uses: [Database, (text: string) => Promise<unknown>, typeof inPostgres][] = [
    [ofPg, (text) => ofPg.query(text), inPostgres],
    [orm, async (text) => await orm.execute(text), inPostgres],
    [ofMysql, (text) => ofMysql.query(text), inMariadb],
  ];
  for (const [target, query, isStored] of uses) {
    const [inside, outside, events] = [++lastItem, ++lastItem, new EventTarget()];
    const work = async () => {
      await query(insert(inside));
      events.dispatchEvent(new Event('begun'));
      await once(events, 'tried');
    };
    const holder = locked((lock) => lock.fenced(target, work));
    await once(events, 'begun');
    await assert.rejects(query(insert(outside)), (error) => /pass a pool/.test(inspect(error)));
    events.dispatchEvent(new Event('tried'));
    await holder;
    await query('SELECT 1');
    assert.deepEqual([await isStored(inside), await isStored(outside)], [true, false]);
  }
});

test('Postgres.js 3 sends nothing after a savepoint has ignored a disconnection', async (test) => {
  const sent: string[] = [];
  const sql = postgres3(postgresUrl(ports.postgres), { debug: (_, text) => sent.push(text) });
  test.after(() => sql.end({ timeout: 0 }));
  const disconnect = 'SELECT pg_terminate_backend(pg_backend_pid())';
  const job = locked((lock) =>
    lock.fenced(sql, (tx) => tx.savepoint((inner) => inner.unsafe(disconnect).catch(() => {}))),
  );
  await assert.rejects(job);
  assert.equal(sent.at(-1), disconnect);
});

test('a stalled holder of Postgres.js 3 cannot use the next connection of its slot', async (test) => {
  const sql = postgres3(postgresUrl(ports.postgres), { max: 1 });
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
for (const [outcome, texts] of Object.entries({
  committed: ['COMMIT', DISCONNECT],
  unknown: [`COMMIT; ${DISCONNECT}`],
})) {
  test(`a COMMIT statement before a broken connection is ${outcome}`, async () => {
    const job = locked((lock, item) =>
      lock.fenced(pool, async (db) => {
        for (const text of [insert(item), ...texts]) {
          await db.query(text).catch(() => lose(lock));
        }
      }),
    );
    await assert.rejects(job, { outcome });
    assert(await inPostgres(lastItem));
  });
}

const FLIGHTS = {
  pg: 4,
  mysql2: 4,
  'knex on PostgreSQL': 4,
  'knex on MariaDB': 4,
  'Drizzle on PostgreSQL': 4,
  'Drizzle on MariaDB': 4,
  'Postgres.js 3': 4,
  'Postgres.js 4': 4,
  Prisma: 5,
};
for (const [name, expected] of Object.entries(FLIGHTS)) {
  test(`${name}: a fenced write takes ${expected} round trips`, async (test) => {
    const [server, connect] = LIBRARIES[name] ?? assert.fail(name);
    const counter = await countFlights(ports[server]);
    const library = await connect(counter.port);
    test.after(() => library.close());
    const order = ++lastItem;
    await using lock = await own.lock(`orders/${order}`);
    for (let round = 0; round < 3; round++) {
      counter.flights = 0;
      await library.fenced(lock, (append) => append(order, lock.token));
    }
    assert.equal(counter.flights, expected);
  });
}
