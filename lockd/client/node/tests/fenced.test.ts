/** `fenced` with each library, in front of real databases. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { describe, type TestContext, test } from 'node:test';
import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient } from '@prisma/client';
import { drizzle } from 'drizzle-orm/node-postgres';
import { drizzle as drizzleOfPostgresJs } from 'drizzle-orm/postgres-js';
import { Redis } from 'ioredis';
import knex from 'knex';
import { currentLock, fence, type Lock, LockLost, NoGateway } from 'lockd';
import { startCell } from 'lockd/testing';
import mysql from 'mysql2';
import pg from 'pg';
import postgresJs from 'postgres';
import { createClient } from 'redis';
import { breakLock, client } from './cell.js';
import { behind, postgres, redis } from './databases.js';
import { LIBRARIES, type Library, mysqlOptions, postgresUrl } from './libraries.js';

const own = await client();
const [ofPostgres, ofRedis] = await Promise.all([postgres(), redis()]);
const ports = { postgres: ofPostgres, redis: ofRedis };
let lastOrder = 0;

/** Locks an order that no other test uses. */
async function lockOrder() {
  const order = ++lastOrder;
  return { order, lock: await own.lock(`orders/${order}`) };
}

async function assertNoTicket(library: Library, order: number): Promise<void> {
  const refused = () => assert.rejects(library.append(order, 0n));
  await Promise.all([refused(), refused()]);
}

const lostWithCause = (error: unknown) => error instanceof LockLost && error.cause !== undefined;

for (const [name, [server, connect]] of Object.entries(LIBRARIES)) {
  const open = async (test: TestContext, port = ports[server]) => {
    const library = await connect(port);
    test.after(() => library.close());
    return library;
  };
  /** Redis has no rollback. */
  const unlessRolledBack = (tokens: bigint[]) => (server === 'redis' ? tokens : []);

  describe(name, () => {
    test('commits, returns the result and leaves no ticket', async (test) => {
      const [library, { order, lock }] = [await open(test), await lockOrder()];
      const result = await library.fenced(lock, (append) => append(order, 1n).then(() => 'done'));
      assert.equal(result, 'done');
      await assertNoTicket(library, order);
      assert.deepEqual(await library.ledger(order), [1n]);
    });

    test('rolls back after an exception and leaves no ticket', async (test) => {
      const [library, { order, lock }] = [await open(test), await lockOrder()];
      const failing = library.fenced(lock, async (append) => {
        await append(order, 1n);
        throw new Error('no disk');
      });
      await assert.rejects(failing, /no disk/);
      await assertNoTicket(library, order);
      assert.deepEqual(await library.ledger(order), unlessRolledBack([1n]));
    });

    test('`await using` keeps only committed work', async (test) => {
      const [library, { order, lock }] = [await open(test), await lockOrder()];
      for (const token of [1n, 2n]) {
        await using transaction = await lock.fenced(library.target);
        await library.appendOn(transaction.connection)(order, token);
        if (token === 2n) {
          await transaction.commit();
        }
      }
      await assertNoTicket(library, order);
      assert.deepEqual(await library.ledger(order), [...unlessRolledBack([1n]), 2n]);
    });

    test('the end of a lock rolls back a transaction left open', async (test) => {
      const [library, order] = [await open(test), ++lastOrder];
      const name = `orders/${order}`;
      const leak = async (lock: Lock) => {
        const transaction = await lock.fenced(library.target);
        await library.appendOn(transaction.connection)(order, 1n);
      };
      const dispose = async () => {
        await using lock = await own.lock(name);
        await leak(lock);
      };
      const fail = (lock: Lock) => leak(lock).then(() => Promise.reject(new Error('no disk')));
      const advice = server === 'redis' ? /taken effect.*await using/ : /rolled back.*await using/;
      // The test runs more fenced blocks than the pool has connections, so each block must return
      // its connection.
      for (const [block, error] of [
        [() => own.withLock(name, {}, leak), advice],
        [own.locked(name)(() => leak(currentLock())), advice],
        [dispose, advice],
        [() => own.withLock(name, {}, fail), /no disk/],
      ] as const) {
        await assert.rejects(block, error);
        assert.deepEqual((await own.who(name)).holders, []);
      }
      await assertNoTicket(library, order);
      assert.deepEqual(await library.ledger(order), unlessRolledBack([1n, 1n, 1n, 1n]));
    });

    for (const hasWritten of [false, true]) {
      const what = hasWritten ? 'an overtaken writer' : 'a refused write';
      test(`${what} throws LockLost with the driver's error`, async (test) => {
        const [library, { order, lock }] = [await open(test), await lockOrder()];
        const late = library.fenced(lock, async (append) => {
          if (hasWritten) {
            await append(order, 1n);
          }
          await breakLock(lock.name, '--now');
          const successor = await open(test);
          await own.withLock(lock.name, {}, (next) =>
            successor.fenced(next, (it) => it(order, 2n)),
          );
          await append(order, 3n);
        });
        await assert.rejects(late, lostWithCause);
        const early = hasWritten ? unlessRolledBack([1n]) : [];
        assert.deepEqual(await library.ledger(order), [...early, 2n]);
      });
    }

    test('a nested lock adds its ticket and is held until the commit', async (test) => {
      const [library, outer, inner] = [await open(test), await lockOrder(), await lockOrder()];
      const work = async (connection: object) => {
        await library.appendOn(connection)(outer.order, 1n);
        await inner.lock.fenced(connection, async (joined) => {
          const append = library.appendOn(joined);
          await append(inner.order, 2n);
          await append(outer.order, 3n);
        });
        await inner.lock.release();
        assert.equal((await own.who(inner.lock.name)).holders.length, 1);
      };
      await outer.lock.fenced(library.target, work);
      assert.equal((await own.who(inner.lock.name)).holders.length, 0);
      assert.deepEqual(await library.ledger(outer.order), [1n, 3n]);
      assert.deepEqual(await library.ledger(inner.order), [2n]);
    });

    test('a leaked connection cannot write under the next holder', async (test) => {
      const [library, { order, lock }] = [await open(test), await lockOrder()];
      const leaked = await library.fenced(lock, async (append) => append);
      await library.fenced(lock, () => assert.rejects(async () => await leaked(order, 1n)));
      assert.deepEqual(await library.ledger(order), []);
    });

    test('a server without a gateway is refused before the work', async (test) => {
      const library = await open(test, behind.get(ports[server]));
      const { lock } = await lockOrder();
      await assert.rejects(
        library.fenced(lock, () => assert.fail('it ran')),
        NoGateway,
      );
    });

    if (server === 'postgres') {
      test('a failed transaction is not reported as committed', async (test) => {
        const [library, { order, lock }] = [await open(test), await lockOrder()];
        const swallowing = library.fenced(lock, async (append) => {
          await append(order, 1n);
          await assert.rejects(append(-order, 1n));
        });
        await assert.rejects(swallowing, { code: 'FN002' });
      });
    }
  });
}

function openPool(test: TestContext, port = ports.postgres): postgresJs.Sql {
  const pool = postgresJs(postgresUrl(port), { max: 2 });
  test.after(() => pool.end());
  return pool;
}

const insert = (order: number) => `INSERT INTO ledger (order_id, token) VALUES (${order}, 1)`;

test('a released lock is refused before a connection is taken', async (test) => {
  const pool = openPool(test);
  const { lock } = await lockOrder();
  await lock.release();
  await assert.rejects(
    lock.fenced(pool, () => assert.fail('it ran')),
    LockLost,
  );
  assert.equal(pool.stats.connections, 0);
});

test('the objects of a block and its savepoints are useless afterwards', async (test) => {
  const [pool, { lock }] = [openPool(test), await lockOrder()];
  const kept = await lock.fenced(pool, async (sql) => [sql, await sql.savepoint((it) => it)]);
  for (const sql of kept) {
    await assert.rejects(sql`INSERT INTO plain_items VALUES (1)`, { code: 'UNSAFE_TRANSACTION' });
    await assert.rejects(
      lock.fenced(sql, () => assert.fail('it ran')),
      /has ended/,
    );
  }
});

test('a Redis client is closed after its block, also for keys without a guard', async (test) => {
  const ioredis = new Redis(ports.redis, '127.0.0.1');
  const nodeRedis = await createClient({ url: `redis://127.0.0.1:${ports.redis}` }).connect();
  test.after(() => Promise.all([ioredis.disconnect(), nodeRedis.destroy()]));
  const { lock } = await lockOrder();
  for (const shared of [ioredis, nodeRedis] as {
    set(key: string, to: string): Promise<unknown>;
  }[]) {
    const kept = await lock.fenced(shared, (it) => it);
    await assert.rejects(kept.set('late', '1'), /is closed/);
  }
  assert.equal(await ioredis.get('late'), null);
});

test('a failure of a nested block rolls everything back', async (test) => {
  const [pool, outer, inner] = [openPool(test), await lockOrder(), await lockOrder()];
  const work = outer.lock.fenced(pool, async (connection) => {
    await connection.unsafe(insert(outer.order));
    await inner.lock.fenced(connection, () => Promise.reject(new Error('no disk'))).catch(() => {});
  });
  await assert.rejects(work, /no disk/);
  assert.equal((await pool`SELECT 1 FROM ledger WHERE order_id = ${outer.order}`).count, 0);
});

test('a nested block leaves the enclosing transaction open', async (test) => {
  const [pool, { lock }, inner] = [openPool(test), await lockOrder(), ++lastOrder];
  const name = `orders/${inner}`;
  await using transaction = await lock.fenced(pool);
  await own.withLock(name, {}, async (nested) => {
    await using joined = await nested.fenced(transaction.connection);
    await joined.connection.unsafe(insert(inner));
    await joined.commit();
  });
  assert.equal((await own.who(name)).holders.length, 1);
  await transaction.commit();
  assert.equal((await own.who(name)).holders.length, 0);
  assert.equal((await pool.unsafe('SELECT 1 FROM ledger WHERE order_id = $1', [inner])).count, 1);
});

test('a nested transaction left open prevents the commit', async (test) => {
  const [pool, { lock }] = [openPool(test), await lockOrder()];
  const name = `orders/${++lastOrder}`;
  const leak = (sql: postgresJs.TransactionSql) => own.withLock(name, {}, (it) => it.fenced(sql));
  const work = lock.fenced(pool, (sql) => assert.rejects(leak(sql), /still open/));
  await assert.rejects(work, /nested `fenced` block was rolled back/);
  assert.deepEqual((await own.who(name)).holders, []);
});

test('a transaction that begins after its lock ends rolls back', async (test) => {
  const [pool, { lock }] = [openPool(test), await lockOrder()];
  const occupied = [await pool.reserve(), await pool.reserve()];
  const late = assert.rejects(lock.fenced(pool), /still open/);
  await assert.rejects(lock[Symbol.asyncDispose](), /still open/);
  for (const connection of occupied) {
    connection.release();
  }
  await late;
  assert.equal(pool.stats.idle, 2);
  assert.deepEqual((await own.who(lock.name)).holders, []);
});

test('the commit of an overtaken `await using` block throws LockLost', async (test) => {
  const [pool, { order, lock }] = [openPool(test), await lockOrder()];
  await using transaction = await lock.fenced(pool);
  await breakLock(lock.name, '--now');
  await own.withLock(lock.name, {}, (next) => next.fenced(pool, (it) => it.unsafe(insert(order))));
  await assert.rejects(transaction.connection.unsafe(insert(order)));
  await assert.rejects(transaction.commit(), { name: 'LockLost', outcome: 'rolled-back' });
});

test("the application's own transaction or reserved connection is refused", async (test) => {
  const [pool, { lock }] = [openPool(test), await lockOrder()];
  const refused = (sql: postgresJs.TransactionSql | postgresJs.ReservedSql) =>
    assert.rejects(
      lock.fenced(sql, () => assert.fail('it ran')),
      /pass the pool/,
    );
  await pool.begin(refused);
  using reserved = await pool.reserve();
  await refused(reserved);
});

test('shared locks beside an exclusive one do not spoil the set', async (test) => {
  const pool = openPool(test);
  const order = ++lastOrder;
  await using lock = await own.allOf([`orders/${order}`], { shared: ['rates'] });
  await lock.fenced(pool, (it) => it.unsafe(insert(order)), { isolationLevel: 'serializable' });
});

test('the Redis connection does not reconnect without its ticket', async (test) => {
  const [shared, { order, lock }] = [new Redis(ports.redis, '127.0.0.1'), await lockOrder()];
  test.after(() => shared.disconnect());
  const work = lock.fenced(shared, async (connection) => {
    connection.stream.destroy();
    await once(connection, 'end');
    await connection.rpush(`ledger:${order}`, 1);
  });
  await assert.rejects(work, /Connection is closed/);
});

test('a refusal inside MULTI throws LockLost', async (test) => {
  const [shared, { order, lock }] = [new Redis(ports.redis, '127.0.0.1'), await lockOrder()];
  test.after(() => shared.disconnect());
  const work = lock.fenced(shared, async (connection) => {
    await breakLock(lock.name, '--now');
    await own.withLock(lock.name, {}, (next) => next.fenced(shared, () => {}));
    await connection.multi().rpush(`ledger:${order}`, 1).exec();
  });
  await assert.rejects(work, lostWithCause);
});

test('another SQL library is refused, with the ways to fence it', async (test) => {
  const { lock } = await lockOrder();
  const pool = new pg.Pool({ connectionString: postgresUrl(ports.postgres) });
  const ofMysql = mysql.createPool(mysqlOptions(ports.postgres));
  const targets: object[] = [
    ...[pool, fence(pool), new pg.Client(), ofMysql, ofMysql.promise(), knex({ client: 'pg' })],
    ...[drizzle(pool), drizzleOfPostgresJs(openPool(test)), new Map()],
    new PrismaClient({ adapter: new PrismaPg(pool) }),
  ];
  const refusal = { name: 'InvalidArgument', message: /fence\(pool\).*lock\.login/ };
  for (const target of targets) {
    await assert.rejects(
      lock.fenced(target, () => assert.fail('it ran')),
      refusal,
    );
    await assert.rejects(lock.fenced(target), refusal);
  }
  assert.equal(pool.totalCount, 0);
  await lock.release();
  assert.deepEqual((await own.who(lock.name)).holders, []);
});

test('wrong options are reported', async (test) => {
  const [pool, { lock }] = [openPool(test), await lockOrder()];
  // @ts-expect-error
  await assert.rejects(lock.fenced(pool, { isolation: 'x' }), /`isolation` is not/);
  await assert.rejects(lock.fenced(pool, { isolationLevel: 'x' }), /one of/);
  await assert.rejects(client({ nesting: 'context' } as object), /`nesting` is not an option/);
});

test('a lock of the test cell works on a database without a gateway', async (test) => {
  await using cell = await startCell();
  const lock = await (await cell.connect()).lock('orders/42');
  const pool = openPool(test, behind.get(ports.postgres));
  await lock.fenced(pool, (connection) => connection.unsafe('SELECT 1'));
  await assert.rejects(
    lock.fenced(pool, () => cell.breakLock('orders/42')),
    LockLost,
  );
});
