/** The cursors, row streams and COPY of pg on a wrapped pool. */

import assert from 'node:assert/strict';
import { AsyncResource } from 'node:async_hooks';
import { once } from 'node:events';
import { Readable } from 'node:stream';
import { pipeline } from 'node:stream/promises';
import { describe } from 'node:test';
import knex from 'knex';
import { Kysely, PostgresDialect, sql } from 'kysely';
import { fence, type Lock, LockLost, withoutLocks } from 'lockd';
import pg from 'pg';
import { from as copyFrom } from 'pg-copy-streams';
import Cursor from 'pg-cursor';
import QueryStream from 'pg-query-stream';
import { DataSource } from 'typeorm';
import { client } from './cell.js';
import { lose } from './contract/interpreter.js';
import { behind, postgres } from './databases.js';
import { pgPool, postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';
import { atEnd } from './programs.js';
import { test } from './wrapped/service.js';

const own = await client();
const ofPostgres = await postgres();
let lastItem = 0;

/** `items` has a guard rule, so a successful insert proves that a ticket was presented. */
const insert = () => `INSERT INTO items VALUES (${++lastItem})`;
const locked = <T>(work: (lock: Lock) => T | Promise<T>) =>
  own.withLock(`items/${++lastItem}`, {}, work);
const REFUSED = { name: 'LockLost', message: /withoutLocks/ };

for (const [version, module] of Object.entries({ newest: pg, lowest: lowest.pg })) {
  describe(`the ${version} module of pg`, () => {
    const pool = new (fence(module).Pool)({ connectionString: postgresUrl(ofPostgres), max: 1 });
    atEnd(() => pool.end());

    test('a cursor is fenced, and its error leaves the connection usable', async () => {
      await locked(async () => {
        const [db, text] = [await pool.connect(), `${insert()} RETURNING id`];
        await db.query('BEGIN');
        assert.deepEqual(await db.query(new Cursor(text)).read(2), [{ id: lastItem }]);
        await assert.rejects(db.query(new Cursor(text)).read(2), { code: '23505' });
        await db.query('ROLLBACK');
        await db.query(insert());
        db.release();
      });
    });

    const returning = () => `${insert()} RETURNING id`;
    const streams: Record<string, (db: pg.PoolClient) => Promise<unknown>> = {
      'a cursor': (db) => {
        const cursor = db.query(new Cursor(returning()));
        return cursor.read(2).finally(() => cursor.close());
      },
      'a cursor with callbacks': (db) =>
        new Promise((resolve, reject) => {
          const cursor = db.query(new Cursor(returning()));
          cursor.read(2, (error, rows) =>
            cursor.close(() => (error ? reject(error) : resolve(rows))),
          );
        }),
      'a cursor that is closed early': (db) => {
        const cursor = db.query(new Cursor(returning()));
        return cursor.read(1).finally(() => cursor.close());
      },
      'a row stream': (db) => db.query(new QueryStream(returning())).toArray(),
      COPY: (db) => pipeline([`${++lastItem}\n`], db.query(copyFrom('COPY items FROM STDIN'))),
    };
    for (const [name, write] of Object.entries(streams)) {
      test(`${name} needs a transaction only under a lock`, async (test) => {
        const db = await pool.connect();
        test.after(() => db.release());
        await locked(async () => {
          await assert.rejects(write(db), /needs a transaction.*lock\.login/);
          await assert.rejects(
            withoutLocks(() => write(db)),
            { code: 'FN002' },
          );
        });
      });

      test(`${name} commits, or reports the refusal of its commit or its start`, async (test) => {
        const db = await pool.connect();
        test.after(() => db.release());
        const lock = await own.lock(`items/${++lastItem}`);
        const transact = async () => {
          await db.query('BEGIN');
          await write(db).catch((error) => db.query('ROLLBACK').then(() => Promise.reject(error)));
          await db.query('COMMIT');
        };
        await lock.lend(transact);
        const stored = lastItem;
        const inherited = await lock.lend(() => AsyncResource.bind(transact));
        // The blocker holds up the next write until the lock is lost.
        const blocker = new pg.Client(postgresUrl(behind.get(ofPostgres) as number));
        test.after(() => blocker.end());
        await blocker.connect();
        await blocker.query('BEGIN; LOCK items');
        const refused = assert.rejects(inherited, REFUSED);
        while ((await blocker.query('SELECT FROM pg_locks WHERE NOT granted')).rowCount === 0) {}
        await lose(lock);
        await blocker.query('ROLLBACK');
        await refused;
        await assert.rejects(inherited, REFUSED);
        const { rows } = await db.query(`SELECT id FROM items WHERE id >= ${stored}`);
        assert.deepEqual(rows, [{ id: stored }]);
      });
    }

    test('a cursor that is read past its view needs a transaction too', async (test) => {
      const db = await pool.connect();
      test.after(() => db.release());
      const write = (count: number) => {
        const cursor = new Cursor(returning());
        db.query(cursor);
        return cursor.read(count).finally(() => cursor.close());
      };
      await locked(async () => {
        const before = lastItem;
        await assert.rejects(write(1), /needs a transaction/);
        await assert.rejects(write(2), /needs a transaction/);
        await db.query('BEGIN');
        await write(2);
        await db.query('COMMIT');
        const { rows } = await db.query(`SELECT id FROM items WHERE id > ${before}`);
        assert.deepEqual(rows, [{ id: lastItem }]);
      });
    });

    test('a query object whose text is not known is refused under a lock', async (test) => {
      const db = await pool.connect();
      test.after(() => db.query('ROLLBACK').finally(() => db.release()));
      await locked(async () => {
        await db.query('BEGIN');
        const [error] = await once(db.query(new module.Query(`COMMIT; ${insert()}`)), 'error');
        assert.match(error.message, /cannot be fenced/);
        await assert.rejects(
          Object(pool.query(new QueryStream('SELECT 1'))),
          /needs a transaction/,
        );
      });
    });

    const readers: Record<string, (db: pg.PoolClient, text: string) => AsyncIterator<unknown>> = {
      'a row stream': (db, text) => db.query(new QueryStream(text))[Symbol.asyncIterator](),
      async *'the close of a cursor'(db, text) {
        const cursor = db.query(new Cursor(text));
        yield await cursor.read(1);
        await cursor.close();
      },
      async *'a cursor'(db, text) {
        const cursor = db.query(new Cursor(text));
        try {
          yield await cursor.read(1);
          yield await cursor.read(1);
        } finally {
          await cursor.close();
        }
      },
    };
    for (const [name, read] of Object.entries(readers)) {
      test(`${name} fails when a successor ends its session`, async (test) => {
        const [db, other] = [await pool.connect(), fence(pgPool(ofPostgres))];
        test.after(() => Promise.all([db.release(true), other.end()]));
        const ended = new Promise((resolve) => db.once('end', () => resolve(null)));
        const lock = await own.lock(`items/${++lastItem}`);
        const rows = await lock.lend(async () => {
          await db.query(`BEGIN; ${insert()}`);
          const rows = read(db, 'SELECT generate_series(1, 1000)');
          await rows.next();
          return rows;
        });
        await lose(lock);
        await own.withLock(lock.name, {}, () => other.query(insert()));
        await ended;
        await assert.rejects(
          async () => {
            while (!(await rows.next()).done) {}
          },
          (error) => Object(error).code === '57P01' || error instanceof LockLost,
        );
      });
    }

    test('a cursor or stream that is closed before it starts frees the connection', async () => {
      await locked(async () => {
        const db = await pool.connect();
        await db.query('BEGIN');
        await db.query(new Cursor('SELECT 1')).close();
        const cursor = db.query(new Cursor('SELECT 1 AS id'));
        const [rows] = await Promise.all([cursor.read(2), cursor.close()]);
        assert.deepEqual(rows, [{ id: 1 }]);
        db.query(new QueryStream('SELECT 1')).destroy();
        await db.query(insert());
        await db.query('COMMIT');
        db.release();
      });
    });
  });
}

test('knex, Kysely and TypeORM stream under a lock only in a transaction', async (test) => {
  const pool = fence(pgPool(ofPostgres));
  const url = postgresUrl(ofPostgres);
  const typeorm = await new DataSource({ type: 'postgres', url, driver: fence(pg) }).initialize();
  const builder = knex({ client: 'pg', connection: url });
  builder.client.driver = fence(pg);
  test.after(() => Promise.all([pool.end(), builder.destroy(), typeorm.destroy()]));
  const dialect = new PostgresDialect({ pool, cursor: Cursor });
  const [kysely, runner] = [
    new Kysely<{ streamed: { id: number } }>({ dialect }),
    typeorm.createQueryRunner(),
  ];
  const admin = new pg.Client(postgresUrl(behind.get(ofPostgres) as number));
  test.after(() => admin.end());
  await admin.connect();
  await admin.query('CREATE TABLE streamed (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)');
  const text = 'INSERT INTO streamed SELECT generate_series(1, 250) RETURNING id';
  const read = async (rows: AsyncIterable<unknown>) => await Readable.from(rows).toArray();
  const ofKnex = (on: typeof builder) => read(on.raw(text).stream());
  const ofTypeorm = async (on: typeof runner) => await read(await on.stream(text));
  const ofKysely = (on: typeof kysely) =>
    read(
      on
        .insertInto('streamed')
        .expression(sql`SELECT generate_series(1, 250)`)
        .returningAll()
        .stream(),
    );
  const ways: (() => Promise<unknown[]>)[][] = [
    [() => ofKnex(builder), () => builder.transaction(ofKnex)],
    [
      () => ofTypeorm(runner),
      () => typeorm.transaction((on) => ofTypeorm(on.queryRunner as never)),
    ],
    [() => ofKysely(kysely), () => kysely.transaction().execute(ofKysely)],
  ];
  for (const [alone = assert.fail, inTransaction = assert.fail] of ways) {
    await assert.rejects(
      locked(() => alone()),
      /needs a transaction/,
    );
    const write = () => locked(() => inTransaction());
    assert.equal((await write()).length, 250);
    await assert.rejects(write, { code: '23505' });
    assert.equal((await admin.query('DELETE FROM streamed')).rowCount, 250);
  }
});
