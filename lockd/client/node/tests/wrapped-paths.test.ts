/** The indirect ways from a wrapped pool to a connection: added methods, callbacks and clusters. */

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { describe } from 'node:test';
import { promisify } from 'node:util';
import { fence } from 'lockd';
import mysql from 'mysql2';
import pg from 'pg';
import { client } from './cell.js';
import { mariadb, postgres } from './databases.js';
import { mysqlOptions, postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';
import { test } from './wrapped/service.js';

const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([postgres(), mariadb()]);
let lastItem = 0;

/** `items` has a guard rule, so a successful insert proves that a ticket was presented. */
const insert = () => `INSERT INTO items VALUES (${++lastItem})`;
const locked = <T>(work: () => Promise<T>) => own.withLock(`items/${++lastItem}`, {}, work);

async function assertFenced(write: () => Promise<unknown>): Promise<void> {
  await locked(write);
  await assert.rejects(
    write,
    (error) => (Object(error).sqlState ?? Object(error).code) === 'FN002',
  );
}

for (const [version, module] of Object.entries({ newest: pg, lowest: lowest.pg })) {
  describe(`the ${version} pg`, () => {
    const options = { connectionString: postgresUrl(ofPostgres), max: 1 };

    test("the methods of a pool's subclass are fenced", async (test) => {
      class Store extends module.Pool {
        add() {
          return this.query(insert());
        }
        addBySuper() {
          return super.query(insert());
        }
      }
      const store = fence(new Store(options));
      test.after(() => store.end());
      await assertFenced(() => store.add());
      await assertFenced(() => store.addBySuper());
    });

    test('a method with private fields works without a lock, and fails under one', async (test) => {
      class Store extends module.Pool {
        #text = 'SELECT 1';
        read() {
          return this.query(this.#text);
        }
      }
      const store = fence(new Store(options));
      test.after(() => store.end());
      await store.read();
      await assert.rejects(
        locked(() => store.read()),
        TypeError,
      );
    });

    test('a subclass of the wrapped module can lock, and use private fields', async (test) => {
      class Store extends fence(module).Pool {
        #text = insert();
        add() {
          return locked(() => this.query(this.#text));
        }
      }
      const store = new Store(options);
      test.after(() => store.end());
      await store.add();
    });

    test("a lock joins a transaction that a client's subclass begins and ends", async (test) => {
      class Client extends module.Client {
        send(text: string) {
          return this.query(text);
        }
      }
      const pool = fence(new module.Pool({ ...options, Client }));
      const db = (await pool.connect()) as Client & pg.PoolClient;
      test.after(() => Promise.all([db.release(), pool.end()]));
      await db.send('BEGIN');
      await own.withLock(`items/${version}`, {}, () => db.send(insert()));
      await db.send('ROLLBACK');
      assert.deepEqual((await own.who(`items/${version}`)).holders, []);
      assert.equal((await db.send(`SELECT FROM items WHERE id = ${lastItem}`)).rowCount, 0);
    });

    test('a listener that inherits a lock gets the fenced client as `this`', async (test) => {
      const pool = fence(new module.Pool(options));
      const db = await pool.connect();
      test.after(() => Promise.all([db.release(), pool.end()]));
      await db.query('LISTEN jobs');
      await locked(async () => {
        const written = new Promise((resolve) =>
          db.once('notification', function (this: pg.Client) {
            resolve(this.query(insert()));
          }),
        );
        await Promise.all([db.query('NOTIFY jobs'), written]);
      });
    });

    test('a pool offers no class of clients that are not fenced', () => {
      assert.equal(Object(fence(new module.Pool(options))).Client, undefined);
    });
  });
}

const lowestMysql = createRequire(import.meta.url)('mysql2-lowest') as typeof mysql;

for (const [version, module] of Object.entries({ newest: mysql, lowest: lowestMysql })) {
  describe(`the ${version} mysql2`, () => {
    const options = mysqlOptions(ofMariadb);

    test('a stream needs a transaction under a lock, and pauses for its reader', async (test) => {
      const pool = fence(module).createPool(options);
      const db = fence(module).createConnection(options);
      test.after(() => Promise.all([pool.promise().end(), db.promise().end()]));
      const read = (on: mysql.Connection | mysql.Pool, text: string) =>
        on.query({ sql: text, rowsAsArray: true }).stream({ highWaterMark: 2 });
      await locked(async () => {
        await assert.rejects(read(pool, insert()).toArray(), /needs a transaction/);
        await assert.rejects(read(db, insert()).toArray(), /needs a transaction/);
        await db.promise().beginTransaction();
        assert.deepEqual(await read(db, `${insert()} RETURNING id`).toArray(), [[lastItem]]);
        await assert.rejects(read(db, 'SELECT none').toArray(), { code: 'ER_BAD_FIELD_ERROR' });
        const many = 'SELECT id FROM counters LIMIT 5000';
        assert.equal((await read(db, many).toArray()).length, 5000);
        assert.equal((await read(db, many).take(1).toArray()).length, 1);
        await db.promise().commit();
      });
      const sql = `SELECT id FROM items WHERE id >= ${lastItem - 2}`;
      assert.deepEqual((await pool.promise().query({ sql, rowsAsArray: true }))[0], [[lastItem]]);
    });

    test('a method that is assigned to a pool or connection is fenced', async (test) => {
      function add(this: mysql.Connection | mysql.Pool) {
        return this.promise().query(insert());
      }
      for (const create of [fence(module).createPool, fence(module).createConnection]) {
        const db = Object.assign(create(options), { add });
        test.after(() => db.promise().end());
        await assertFenced(() => db.add());
      }
    });

    test('`connect` on an open connection gives the fenced connection', async (test) => {
      const db = fence(module).createConnection(options).promise();
      test.after(() => db.end());
      await db.ping();
      const given = Object(await db.connect());
      await assertFenced(() => given.promise().query(insert()));
    });

    test('a cluster and its namespaces are fenced', async (test) => {
      const cluster = fence(module).createPoolCluster();
      cluster.add('main', options);
      test.after(() => cluster.end());
      const namespace = Object(cluster.of('*'));
      await assertFenced(() => promisify(namespace.query)(insert()));
      await assertFenced(() => promisify(namespace.execute)(insert()));
      const db = await promisify(Object(cluster).getConnection)('main');
      await assertFenced(() => db.promise().query(insert()));
    });

    test('work is fenced after `reset` or `changeUser` has ended a transaction', async (test) => {
      const db = fence(module).createConnection(options).promise();
      test.after(() => db.end());
      const ends = [() => db.changeUser({}), ...(version === 'newest' ? [() => db.reset()] : [])];
      for (const end of ends) {
        await locked(async () => {
          await db.beginTransaction();
          await db.query(insert());
          await end();
          await db.query(insert());
        });
        const sql = `SELECT id FROM items WHERE id >= ${lastItem - 1}`;
        assert.deepEqual((await db.query({ sql, rowsAsArray: true }))[0], [[lastItem]]);
      }
    });
  });
}
