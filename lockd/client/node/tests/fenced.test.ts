/** `fenced` with each library, in front of real databases. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { describe, type TestContext, test } from 'node:test';
import { Redis } from 'ioredis';
import { currentLock, InvalidArgument, type Lock, LockLost, NoGateway } from 'lockd';
import { startCell } from 'lockd/testing';
import mysql from 'mysql2';
import pg from 'pg';
import { breakLock, client } from './cell.js';
import { behind, servers } from './databases.js';
import { LIBRARIES, type Library, mysqlOptions, pgPool, postgresUrl } from './libraries.js';

const own = await client();
const ports = await servers();
const READ_COMMITTED = { isolationLevel: 'read committed' };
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
      const options = name.includes('MariaDB') || name === 'mysql2' ? READ_COMMITTED : {};
      const work = async (connection: unknown) => {
        await library.appendOn(connection)(outer.order, 1n);
        await library.fenced(inner.lock, async (append) => {
          await append(inner.order, 2n);
          await append(outer.order, 3n);
        });
        await inner.lock.release();
        assert.equal((await own.who(inner.lock.name)).holders.length, 1);
      };
      await outer.lock.fenced(library.target, work, options);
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
        await assert.rejects(swallowing);
      });
    }
  });
}

const insert = (order: number) => `INSERT INTO ledger (order_id, token) VALUES (${order}, 1)`;

test('a released lock is refused before a connection is taken', async () => {
  const { lock } = await lockOrder();
  await lock.release();
  await assert.rejects(
    lock.fenced(new pg.Pool(), () => assert.fail('it ran')),
    LockLost,
  );
});

test('a connection is useless after its block', async (test) => {
  const [pool, { order, lock }] = [pgPool(ports.postgres), await lockOrder()];
  test.after(() => pool.end());
  const kept = await lock.fenced(pool, (connection) => {
    assert.throws(() => connection.release(), InvalidArgument);
    return { connection };
  });
  assert.throws(() => kept.connection.query(insert(order)), /block of this connection has ended/);
});

test('a failure of a nested block rolls everything back', async (test) => {
  const [pool, outer, inner] = [pgPool(ports.postgres), await lockOrder(), await lockOrder()];
  test.after(() => pool.end());
  const work = outer.lock.fenced(pool, async (connection) => {
    await connection.query(insert(outer.order));
    await inner.lock.fenced(connection, () => Promise.reject(new Error('no disk'))).catch(() => {});
  });
  await assert.rejects(work, /no disk/);
  const { rows } = await pool.query('SELECT 1 FROM ledger WHERE order_id = $1', [outer.order]);
  assert.deepEqual(rows, []);
});

test('a nested block leaves the enclosing transaction open', async (test) => {
  const [pool, { lock }, inner] = [pgPool(ports.postgres), await lockOrder(), ++lastOrder];
  test.after(() => pool.end());
  const name = `orders/${inner}`;
  await using transaction = await lock.fenced(pool);
  await own.withLock(name, {}, async (nested) => {
    await using joined = await nested.fenced(transaction.connection);
    await joined.connection.query(insert(inner));
    await joined.commit();
  });
  assert.equal((await own.who(name)).holders.length, 1);
  await transaction.commit();
  assert.equal((await own.who(name)).holders.length, 0);
  assert.equal((await pool.query('SELECT 1 FROM ledger WHERE order_id = $1', [inner])).rowCount, 1);
});

test('a nested transaction left open prevents the commit', async (test) => {
  const [pool, { lock }] = [pgPool(ports.postgres), await lockOrder()];
  test.after(() => pool.end());
  const name = `orders/${++lastOrder}`;
  const leak = () => own.withLock(name, {}, (nested) => nested.fenced(pool));
  const work = lock.fenced(pool, () => assert.rejects(leak, /still open/));
  await assert.rejects(work, /nested `fenced` block was rolled back/);
  assert.deepEqual((await own.who(name)).holders, []);
});

test('a transaction that begins after its lock ends rolls back', async (test) => {
  const [pool, { lock }] = [pgPool(ports.postgres), await lockOrder()];
  test.after(() => pool.end());
  const occupied = [await pool.connect(), await pool.connect()];
  const late = assert.rejects(lock.fenced(pool), /still open/);
  await assert.rejects(lock[Symbol.asyncDispose](), /still open/);
  for (const connection of occupied) {
    connection.release();
  }
  await late;
  assert.equal(pool.idleCount, 2);
  assert.deepEqual((await own.who(lock.name)).holders, []);
});

test('a statement in `await using` throws LockLost', async (test) => {
  const [pool, { order, lock }] = [pgPool(ports.postgres), await lockOrder()];
  test.after(() => pool.end());
  await using transaction = await lock.fenced(pool);
  await breakLock(lock.name, '--now');
  await own.withLock(lock.name, {}, (next) => next.fenced(pool, (it) => it.query(insert(order))));
  await assert.rejects(transaction.connection.query(insert(order)), lostWithCause);
  await assert.rejects(transaction.commit(), LockLost);
});

test('a single connection serves one transaction at a time', async (test) => {
  const postgres = new pg.Client(postgresUrl(ports.postgres));
  await postgres.connect();
  const mariadb = mysql.createConnection(mysqlOptions(ports.mariadb));
  test.after(() => Promise.all([postgres.end(), mariadb.promise().end()]));
  type Queries = { query(text: string): Promise<unknown> };
  for (const connection of [postgres, mariadb.promise()] as Queries[]) {
    const { order, lock } = await lockOrder();
    const first = lock.fenced(connection, (it) => it.query(insert(order)));
    await assert.rejects(
      lock.fenced(connection, () => {}),
      /pass a pool/,
    );
    await first;
    await connection.query('BEGIN');
    await assert.rejects(
      lock.fenced(connection, () => {}),
      /already in one/,
    );
    await connection.query('ROLLBACK');
  }
  const { order, lock } = await lockOrder();
  await lock.fenced(mariadb, async (connection) => await connection.query(insert(order)));
});

test('shared locks beside an exclusive one do not spoil the set', async (test) => {
  const pool = pgPool(ports.postgres);
  test.after(() => pool.end());
  const order = ++lastOrder;
  await using lock = await own.allOf([`orders/${order}`], { shared: ['rates'] });
  await lock.fenced(pool, (it) => it.query(insert(order)), { isolationLevel: 'serializable' });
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

test('wrong targets and options are reported', async () => {
  const { lock } = await lockOrder();
  await assert.rejects(
    // @ts-expect-error
    lock.fenced(new Map(), () => {}),
    /does not know a Map/,
  );
  await assert.rejects(lock.fenced(new pg.Pool(), { isolation: 'x' }), /`isolation` is not/);
  await assert.rejects(lock.fenced(new pg.Pool(), { isolationLevel: 'x' }), /one of/);
});

test('a lock of the test cell works on a database without a gateway', async (test) => {
  await using cell = await startCell();
  const lock = await (await cell.connect()).lock('orders/42');
  const pool = pgPool(behind.get(ports.postgres) as number);
  test.after(() => pool.end());
  await lock.fenced(pool, (connection) => connection.query('SELECT 1'));
  await assert.rejects(
    lock.fenced(pool, () => cell.breakLock('orders/42')),
    LockLost,
  );
});
