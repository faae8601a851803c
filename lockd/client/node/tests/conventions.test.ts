/** The calling conventions of each library, and its lowest version, under a lock. */

import assert from 'node:assert/strict';
import { Redis } from 'ioredis';
import knex, { type Knex } from 'knex';
import { fence, type Lock } from 'lockd';
import mysqlOfCallbacks from 'mysql2';
import mysql from 'mysql2/promise';
import pg from 'pg';
import postgres from 'postgres';
import postgresTooOld from 'postgres-too-old';
import postgres3 from 'postgres3';
import { breakLock, client } from './cell.js';
import { servers } from './databases.js';
import { mysqlOptions, pgPool, postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';
import { atEnd } from './programs.js';
import { test } from './wrapped/service.js';

const own = await client();
const ports = await servers();
const url = postgresUrl(ports.postgres);
const mysqlPool = fence(mysql.createPool(mysqlOptions(ports.mariadb)));
const orm = knex({ client: 'pg', connection: url, log: { warn() {} } });
orm.client.driver = fence(pg);
atEnd(() => Promise.all([mysqlPool.end(), orm.destroy()]));
let lastItem = 0;

const locked = <T>(work: (lock: Lock) => Promise<T>) =>
  own.withLock(`items/${++lastItem}`, {}, work);
const isStored = async (id: number) => (await orm('items').where({ id })).length === 1;

test('a waiting statement keeps the values that it was called with', async () => {
  class Counter {
    #count = 1;
    advance() {
      this.#count += 1;
    }
    toSqlString() {
      return `${this.#count}`;
    }
  }
  const [day, bytes, list, counter] = [new Date(2030, 0, 1), Buffer.from('a'), [1], new Counter()];
  const work = async () => {
    await using db = await mysqlPool.getConnection();
    const sql = 'SELECT DAY(?), HEX(?), ?, ?';
    const options = { sql, values: [day, bytes, list, counter], rowsAsArray: true };
    const results = Promise.all([db.query('DO 0'), db.query(options)]);
    day.setDate(2);
    bytes.fill(0);
    list[0] = 2;
    counter.advance();
    options.sql = 'SELECT 0';
    return (await results)[1][0];
  };
  assert.deepEqual(await locked(work), [[1, '61', 1, 1]]);
});

test('Postgres.js runs a returned array of queries, also in an inner block', async (test) => {
  for (const sql of [postgres(url), lowest.postgres(url)]) {
    test.after(() => sql.end());
    const [outer, inner] = [++lastItem, ++lastItem];
    const put = (id: number) => (tx: postgres.TransactionSql) => [
      tx`INSERT INTO items VALUES (${id})`,
    ];
    await locked((lock) => lock.fenced(sql, put(outer)));
    await locked((lock) => lock.fenced(sql, (tx) => lock.fenced(tx, put(inner))));
    assert.deepEqual([await isStored(outer), await isStored(inner)], [true, true]);
  }
});

const CHAINS: Record<string, (trx: Knex.Transaction, id: number) => unknown> = {
  'is returned': (trx, id) => trx('items').insert({ id }, 'id').then(trx.commit, trx.rollback),
  'is not returned': (trx, id) => {
    trx('items')
      .insert({ id }, 'id')
      .then(
        (it) => trx.commit(it),
        (it) => trx.rollback(it),
      );
  },
  'begins with other work': (trx, id) => {
    isStored(id)
      .then(() => trx('items').insert({ id }, 'id'))
      .then(trx.commit, trx.rollback);
  },
};
for (const [how, chain] of Object.entries(CHAINS)) {
  test(`knex reports the commit or rollback of a chain that ${how}`, async () => {
    const id = ++lastItem;
    const put = () => locked(() => orm.transaction((trx) => chain(trx, id) as never));
    assert.deepEqual(await put(), [{ id }]);
    await assert.rejects(put, { code: '23505' });
  });
}

test('a timeout of knex ends the block while its row is still locked', async () => {
  const select = (trx: Knex) => trx('counters').where({ id: 1 }).forUpdate();
  await orm.transaction(async (rival) => {
    await select(rival);
    const job = locked(() => orm.transaction((trx) => select(trx).timeout(50, { cancel: true })));
    await assert.rejects(job, { name: 'KnexTimeoutError' });
    assert.deepEqual((await own.who(`items/${lastItem}`)).holders, []);
  });
});

test('a timeout of mysql2 reaches the work while the server is still busy', async () => {
  const [rival, sql] = [await mysqlPool.getConnection(), "DO GET_LOCK('busy', 3600)"];
  await rival.query(sql);
  await locked(async () => {
    await assert.rejects(mysqlPool.query({ sql, timeout: 50 }), /inactivity timeout/);
    rival.destroy();
  });
});

test('the first statement of a transaction can set the isolation level', async () => {
  const work = async (trx: Knex) => {
    await trx.raw('SET TRANSACTION ISOLATION LEVEL SERIALIZABLE');
    await trx('items').insert({ id: lastItem });
    return (await trx.raw('SHOW transaction_isolation')).rows[0].transaction_isolation;
  };
  assert.equal(await locked(() => orm.transaction(work)), 'serializable');
});

test('a refused pipeline is not reported as committed', async (test) => {
  const shared = new Redis(ports.redis, '127.0.0.1');
  test.after(() => shared.disconnect());
  const lock = await own.lock('orders/1');
  const job = lock.fenced(shared, async (db) => {
    await breakLock(lock.name, '--now');
    await own.withLock(lock.name, {}, (next) => next.fenced(shared, () => {}));
    await db.pipeline().incr('order:1').exec();
  });
  await assert.rejects(job, { name: 'LockLost', outcome: 'unknown' });
});

test('the lowest versions of the Redis clients write once and return', async (test) => {
  const ioredis = new lowest.Redis(ports.redis, '127.0.0.1');
  const redis = lowest.redis.createClient({ url: `redis://127.0.0.1:${ports.redis}` });
  await redis.connect();
  test.after(() => Promise.all([ioredis.disconnect(), redis.disconnect()]));
  await using lock = await own.lock('orders/2');
  assert.equal(await lock.fenced(ioredis, (db) => db.incr('order:2')), 1);
  assert.equal(await lock.fenced(redis, (db) => db.incr('order:2')), 2);
});

for (const [version, create] of Object.entries({ '3.4': postgres3, '4.2': postgresTooOld })) {
  test(`Postgres.js ${version} is refused before it sends a statement`, async (test) => {
    const sent: string[] = [];
    const sql = (create as typeof postgresTooOld)(url, { debug: (_, text) => sent.push(text) });
    test.after(() => sql.end());
    const job = locked((lock) => lock.fenced(sql as object, () => assert.fail('it ran')));
    await assert.rejects(job, {
      name: 'InvalidArgument',
      message: /4\.3\.0 or later.*lock\.login/,
    });
    await sql.unsafe('SELECT 1');
    assert.deepEqual(
      sent.filter((it) => !it.includes('pg_catalog')),
      ['SELECT 1'],
    );
  });
}

test('a library without a member of its lowest version is refused before a write', async (test) => {
  const without = <T extends object>(library: T, member: string) =>
    new Proxy(library, { has: (_, name) => name !== member && name in library });
  const oldPool = pgPool(ports.postgres);
  const connect = oldPool.connect.bind(oldPool);
  Object.assign(oldPool, { connect: async () => without(await connect(), 'unref') });
  test.after(() => oldPool.end());
  const write = () => fence(oldPool).query(`INSERT INTO items VALUES (${lastItem})`);
  await assert.rejects(locked(write), /lockd needs 8.7/);
  assert.equal(await isStored(lastItem), false);
  assert.throws(() => fence(without(mysqlOfCallbacks, 'PoolCluster')), /lockd needs 2.3/);
});

test('a generator is refused, also behind another decorator', async () => {
  async function* rows() {
    yield assert.fail('it ran');
  }
  assert.throws(() => own.locked('rows')(rows), /generator/);
  await assert.rejects(
    own.locked('rows')(async () => rows()),
    /generator/,
  );
  await assert.rejects(own.withLock('rows', {}, rows), /generator/);
});
