/** A wrapped pool runs a statement only in a lock's block or in `withoutLocks`. */

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { fence, type Lock, withoutLocks } from 'lockd';
import { startCell } from 'lockd/testing';
import mysql from 'mysql2';
import pg from 'pg';
import Cursor from 'pg-cursor';
import QueryStream from 'pg-query-stream';
import { Sequelize } from 'sequelize';
import { client } from './cell.js';
import { behind, mariadb, postgres } from './databases.js';
import { mysqlOptions, pgPool, postgresUrl } from './libraries.js';
import { atEnd } from './programs.js';
import { capture } from './wrapped/interpreter.js';
import { ORMS } from './wrapped/orms.js';

const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([postgres(), mariadb()]);
const ports = { postgres: ofPostgres, mariadb: ofMariadb };
const empty = capture();
let lastItem = 0;

const insert = (table = 'plain_items') => `INSERT INTO ${table} VALUES (${++lastItem})`;
const locked = <T>(work: (lock: Lock) => T | Promise<T>) =>
  own.withLock(`items/${++lastItem}`, {}, work);
const NO_LOCK = { name: 'NoLock', code: 'NO_LOCK', outcome: 'unknown' };
const NOTHING = { ...NO_LOCK, message: /has no lock.*`lock\.lend`.*`withoutLocks`.*strict/ };
const ENDED = { ...NO_LOCK, message: /block has ended.*`lock\.lend`.*`withoutLocks`/ };

for (const name of ['pg', 'pg, lowest version', 'mysql2']) {
  const [server, connect] = ORMS[name] ?? assert.fail(name);
  const open = async (port = ports[server]) => {
    const library = await connect({ port, max: 1, wrap: fence });
    atEnd(() => library.close());
    return { ...library, send: (text: string, on = library.pool) => library.query(on, text) };
  };

  describe(name, async () => {
    const { send, transaction } = await open();

    test('a refusal names the remedies, and keeps the connection', async () => {
      const ask = `SELECT ${server === 'postgres' ? 'pg_backend_pid()' : 'CONNECTION_ID()'} AS id`;
      const before = await withoutLocks(() => send(ask));
      await assert.rejects(send(ask), NOTHING);
      await assert.rejects(
        transaction(async (on) => void (await send(insert(), on))),
        NOTHING,
      );
      assert.deepEqual(await withoutLocks(() => send(ask)), before);
    });

    test('an update that its job does not await is refused, unlike an audit write', async () => {
      const [update, audit] = await locked(async () => [capture(), await withoutLocks(capture)]);
      await assert.rejects(
        update(() => send(insert())),
        ENDED,
      );
      await audit(() => send(insert()));
      const stored = () => send(`SELECT id FROM plain_items WHERE id >= ${lastItem - 1}`);
      assert.deepEqual(await withoutLocks(stored), [{ id: lastItem }]);
    });

    test('a transaction that a lock has joined stays fenced without a context', async () => {
      await transaction(async (on) => {
        await locked(() => send(insert('items'), on));
        await empty(() => send(insert('items'), on));
      });
    });

    test("a shared lock's block counts as a block", async () => {
      const shared = () =>
        own.withLock('rates', { shared: true }, () => send(insert()).then(capture));
      const write = () => send(insert());
      await assert.rejects((await shared())(write), ENDED);
      await (await withoutLocks(shared))(write);
    });

    test('a test cell has the same rule', async () => {
      const { send } = await open(behind.get(ports[server]));
      await using cell = await startCell();
      const write = () => send(insert());
      const late = await (await cell.connect()).withLock('job', {}, () => write().then(capture));
      await assert.rejects(write, NOTHING);
      await assert.rejects(late(write), ENDED);
    });
  });
}

test('one pool has a strict and a lax view, which share their connections', async (test) => {
  const plain = new pg.Pool({ connectionString: postgresUrl(ofPostgres), max: 1 });
  test.after(() => plain.end());
  const lax = fence(plain, { strict: false });
  await lax.query(insert());
  await assert.rejects(fence(plain).query(insert()), NOTHING);
  await assert.rejects(fence(lax).query(insert()), NOTHING);
  await locked(() => lax.query(insert('items')));
  assert.throws(() => fence(plain, { strict: 'no' as never }), /`strict` must be true or false/);
  assert.throws(() => fence(plain, { strikt: false } as never), /not an option of fence/);
});

test("pg's callbacks, cursors, streams and added methods need a context too", async (test) => {
  function add(this: pg.Pool) {
    return this.query(insert());
  }
  const pool = fence(Object.assign(pgPool(ofPostgres), { add }));
  const db = await pool.connect();
  test.after(() => Promise.all([db.release(), pool.end()]));
  const original = new Cursor('SELECT 2');
  db.query(original);
  await assert.rejects(original.read(1), NOTHING);
  const ways = [
    () => pool.add(),
    () => new Promise((pass, fail) => db.query('SELECT 2', (it) => (it ? fail(it) : pass(it)))),
    () => db.query(new Cursor('SELECT 2')).read(2),
    () => db.query(new QueryStream('SELECT 2')).toArray(),
  ];
  for (const way of ways) {
    await assert.rejects(way, NOTHING);
    await withoutLocks(way);
  }
});

test('a health check needs no lock', async (test) => {
  const pools = [
    fence(pgPool(ofPostgres)),
    fence(mysql.createPool(mysqlOptions(ofMariadb))).promise(),
  ];
  for (const pool of pools as { query(text: string): Promise<unknown>; end(): unknown }[]) {
    test.after(() => pool.end());
    await pool.query('SELECT 1');
    await pool.query(' select 1;\n');
    await assert.rejects(pool.query('SELECT 1 FROM items'), NOTHING);
  }
});

test("mysql2's streams and prepared statements need a context, and a ping none", async (test) => {
  const pool = fence(mysql).createPool(mysqlOptions(ofMariadb));
  const db = fence(mysql).createConnection(mysqlOptions(ofMariadb));
  test.after(() => Promise.all([pool.promise().end(), db.promise().end()]));
  await db.promise().ping();
  await db.promise().reset();
  const prepared = await db.promise().prepare('SELECT 2');
  const ways = [
    () => pool.promise().execute('SELECT 2'),
    () => pool.query('SELECT 2').stream().toArray(),
    () => db.query('SELECT 2').stream().toArray(),
    () => prepared.execute([]),
  ];
  for (const way of ways) {
    await assert.rejects(way, NOTHING);
    await withoutLocks<unknown>(way);
  }
});

test('Sequelize leaks no connection after `authenticate` in `withoutLocks`', async (test) => {
  const sequelize = new Sequelize(postgresUrl(ofPostgres), {
    dialectModule: fence(pg),
    dialectOptions: { application_name: 'sequelize' },
    pool: { max: 2 },
    logging: false,
  });
  test.after(() => sequelize.close());
  await withoutLocks(() => sequelize.authenticate());
  const refuse = () => assert.rejects(sequelize.query('SELECT 2'), /has no lock/);
  await Promise.all(Array.from({ length: 20 }, refuse));
  const [sessions] = await withoutLocks(() =>
    sequelize.query("SELECT pid FROM pg_stat_activity WHERE application_name = 'sequelize'"),
  );
  // The connection on which Sequelize has asked for the version may still be closing.
  assert(sessions.length <= 3, `${sessions.length} connections`);
});
