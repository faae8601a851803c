/** A wrapped pool does not break the code around a lock: its timers, migrations and sessions. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { describe, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import knex from 'knex';
import { fence, type Lock, withoutLocks } from 'lockd';
import mysql from 'mysql2/promise';
import PQueue from 'p-queue';
import pg from 'pg';
import postgresJs from 'postgres';
import { breakLock, client } from './cell.js';
import { lose } from './contract/interpreter.js';
import { behind, mariadb, postgres } from './databases.js';
import { pgPool, postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';
import { atEnd } from './programs.js';
import { capture, loseUnnoticed, type Resume } from './wrapped/interpreter.js';
import { ORMS } from './wrapped/orms.js';
import { test } from './wrapped/service.js';

const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([postgres(), mariadb()]);
const ports = { postgres: ofPostgres, mariadb: ofMariadb };
const sql = postgresJs(postgresUrl(ofPostgres));
atEnd(() => sql.end());
let lastItem = 0;

/** `items` has a guard rule, so a successful insert proves that a ticket was presented. */
const insert = (table = 'items') => `INSERT INTO ${table} VALUES (${++lastItem})`;
const locked = <T>(work: (lock: Lock) => T | Promise<T>) =>
  own.withLock(`items/${++lastItem}`, {}, work);
const hasNoTicket = (error: unknown) => (Object(error).sqlState ?? Object(error).code) === 'FN002';

const warnings: (Error & { code?: string })[] = [];
process.on('warning', (warning) => warnings.push(warning));

async function open(name: string, max: number, isWrapped = true) {
  const [server, connect] = ORMS[name] ?? assert.fail(name);
  const port = isWrapped ? ports[server] : (behind.get(ports[server]) as number);
  const library = await connect({ port, max, wrap: isWrapped ? fence : (it) => it });
  atEnd(() => library.close());
  return { ...library, send: (text: string, on = library.pool) => library.query(on, text) };
}

/** Returns the context of a block that has thrown. */
async function afterFailure(name: string): Promise<Resume> {
  const job = own.withLock(name, {}, () => Promise.reject(capture()));
  return await job.catch((resume) => resume);
}

test('a transaction stays fenced for the work that outlives a joined block', async () => {
  const { send, transaction } = await open('pg', 1);
  await transaction(async (on) => {
    const resume = await locked(() => send(insert(), on).then(capture));
    await resume(() => send(insert(), on));
  });
});

for (const name of ['pg', 'mysql2']) {
  describe(name, async () => {
    const { pool, send, transaction } = await open(name, 1);

    test('inherited work has no ticket after its block, also that of `fenced`', async () => {
      const inFenced = (lock: Lock) => lock.fenced(sql, capture);
      const taken = await own.lock(`items/${++lastItem}`);
      const contexts = [await locked(capture), await locked(inFenced), await inFenced(taken)];
      await taken.release();
      for (const resume of contexts) {
        await resume(() => send(insert('plain_items')));
        await assert.rejects(
          resume(() => send(insert())),
          hasNoTicket,
        );
      }
    });

    test('a leader lends its lock to `fenced`, and `campaign` binds nothing', async () => {
      const leader = await own.election(`items/${++lastItem}`).campaign();
      const [outside, inFenced] = [capture(), await leader.fenced(sql, capture)];
      await leader.release();
      const write = () => send(insert('plain_items'));
      await assert.rejects(inFenced(write), /it was released/);
      await outside(write);
    });

    test('work is refused after a loan to `fenced`, and after an early release', async () => {
      const resume = await locked((lock) => lock.lend(() => lock.fenced(sql, capture)));
      const write = () => send(insert('plain_items'));
      await assert.rejects(resume(write), /it was released/);
      await assert.rejects(
        locked((lock) => lock.release().then(write)),
        /it was released/,
      );
    });

    test('a transaction that begins as its block ends stays fenced', async () => {
      const db = await ('connect' in pool ? Object(pool).connect() : Object(pool).getConnection());
      const [begun, resume] = await locked(() => [send('BEGIN', db), capture()] as const);
      await begun;
      await resume(() => send(insert(), db).finally(() => send('COMMIT', db))).finally(
        db.release.bind(db),
      );
    });

    test('a loss that the block has ignored refuses inherited work', async () => {
      let resume = capture();
      const job = locked(async (lock) => {
        resume = capture();
        await breakLock(lock.name, '--now');
      });
      await assert.rejects(job, { name: 'LockLost' });
      await assert.rejects(
        resume(() => send(insert('plain_items'))),
        { name: 'LockLost' },
      );
    });

    test('a new grant replaces only an ended grant of its own name', async () => {
      const resume = await (await afterFailure('items/a'))(() => afterFailure('items/b'));
      const write = () => send(insert());
      await assert.rejects(
        resume(() => own.withLock('items/a', {}, write)),
        /items\/b: its block failed/,
      );
      await resume(() => own.withLock('items/a', {}, () => own.withLock('items/b', {}, write)));
      const stale = locked((lock) => lose(lock).then(() => own.withLock(lock.name, {}, write)));
      await assert.rejects(stale, { name: 'LockLost', message: /withoutLocks/ });
    });

    for (const [how, loseLock] of Object.entries({ known: lose, unnoticed: loseUnnoticed })) {
      test(`a connection ends at its release after a refusal (${how} loss)`, async () => {
        const other = await open(name, 1);
        const ask = `SELECT ${name === 'pg' ? 'pg_backend_pid()' : 'CONNECTION_ID()'} AS id`;
        const lock = await own.lock(`items/${++lastItem}`);
        const before = await lock.lend(() => send(ask));
        await loseLock(lock);
        await own.withLock(lock.name, {}, () => other.send(insert()));
        const db = await ('connect' in pool
          ? Object(pool).connect()
          : Object(pool).getConnection());
        await assert.rejects(
          lock.lend(() => send(insert(), db)),
          { name: 'LockLost' },
        );
        const asked = send(ask, db).finally(() => db.release());
        // MariaDB's gateway closes the connection at a stale ticket.
        const isClosed = name !== 'pg' && how === 'unnoticed';
        await (isClosed ? assert.rejects(asked) : asked.then((it) => assert.deepEqual(it, before)));
        assert.notDeepEqual(await send(ask), before);
      });
    }

    test('a refusal after a release keeps the connection', async () => {
      const ask = `SELECT ${name === 'pg' ? 'pg_backend_pid()' : 'CONNECTION_ID()'} AS id`;
      const [before, resume] = [await send(ask), await afterFailure('items/c')];
      const job = transaction(async (on) => void (await resume(() => send(insert(), on))));
      await assert.rejects(job, /its block failed/);
      assert.deepEqual(await send(ask), before);
    });

    test('a small server stores the same rows with lockd as without', async (test) => {
      const [direct, wrapped] = [await serve(test, name, false), await serve(test, name, true)];
      assert.equal(direct.length, 4 * REQUESTS);
      assert.deepEqual(wrapped, direct);
    });
  });
}

for (const name of ['Drizzle on PostgreSQL', 'Drizzle on MariaDB']) {
  test(`${name} gets back the connection of a transaction that begins too late`, async () => {
    const { send, transaction } = await open(name, 1);
    const outside = capture();
    // The transaction refuses even a statement that has lost the context.
    const job = () =>
      transaction(async (on) => void (await outside(() => send(insert('plain_items'), on))));
    await assert.rejects(
      locked((lock) => lose(lock).then(job)),
      { name: 'LockLost' },
    );
    await assert.rejects((await afterFailure('items/late'))(job), (error) =>
      /its block failed/.test(inspect(error)),
    );
    await job();
  });
}

const REQUESTS = 30;

/** Serves requests, of which every second one takes a lock. Returns the stored rows. */
async function serve(test: TestContext, name: string, isWrapped: boolean): Promise<number[]> {
  const { send } = await open(name, 3, isWrapped);
  const base = lastItem + 1;
  lastItem += 4 * REQUESTS;
  const store = (...rows: number[]) =>
    send(`INSERT INTO plain_items VALUES ${rows.map((it) => `(${base + it})`)}`);
  const [queue, buffer, background] = [
    new PQueue({ concurrency: 1 }),
    [] as number[],
    [] as unknown[],
  ];
  let timer: NodeJS.Timeout | undefined;
  const flush = () =>
    buffer.length > 0 && background.push(store(...buffer.splice(0)).catch(() => {}));
  const handle = async (request: number) => {
    await store(4 * request);
    await queue.add(() => store(4 * request + 1));
    buffer.push(4 * request + 2);
    timer ??= setInterval(flush, 5);
    background.push(store(4 * request + 3).catch(() => {}));
  };
  const server = createServer(({ url = '' }, response) => {
    const request = Number(url.slice(1));
    const work = () => handle(request);
    const isLocked = isWrapped && request % 2 === 0;
    withoutLocks(() => (isLocked ? own.withLock(`orders/${request % 3}`, {}, work) : work())).then(
      () => response.end('ok'),
      (error) => response.end(String(error)),
    );
  }).listen(0, '127.0.0.1');
  test.after(() => {
    clearInterval(timer);
    server.close().closeAllConnections();
  });
  await once(server, 'listening');
  const { port } = server.address() as AddressInfo;
  const ask = async (request: number) =>
    assert.equal(await (await fetch(`http://127.0.0.1:${port}/${request}`)).text(), 'ok');
  // The first request starts the timer under its lock.
  await ask(0);
  await Promise.all(Array.from({ length: REQUESTS - 1 }, (_, at) => ask(at + 1)));
  while (buffer.length > 0) {
    await sleep(5);
  }
  await Promise.all(background);
  const rows = await send(`SELECT id FROM plain_items WHERE id >= ${base} ORDER BY id`);
  return rows.map((it) => Number(it.id) - base);
}

test('a transaction that keeps a released lock for long causes a warning', async () => {
  const { send, transaction } = await open('pg', 1);
  await transaction(async (on) => {
    await own.withLock('items/kept', {}, () => send(insert(), on));
    const isWarning = (it: Error) => /items\/kept is still held.*commit/.test(it.message);
    while (!warnings.some(isWarning)) {
      await once(process, 'warning');
    }
  });
});

for (const [version, module] of Object.entries({ newest: pg, lowest: lowest.pg })) {
  describe(`the ${version} pg`, () => {
    const options = { connectionString: postgresUrl(ofPostgres), max: 1 };
    const pool = fence(new module.Pool(options));
    atEnd(() => pool.end());
    const index = `CREATE INDEX CONCURRENTLY ${version}_id ON ${version} (id)`;

    test('DDL that cannot run in a transaction needs a login or `withoutLocks`', async () => {
      const indexes = `SELECT FROM pg_indexes WHERE tablename = '${version}'`;
      await locked(async (lock) => {
        await pool.query(`CREATE TABLE ${version} (id int)`);
        for (const text of [index, `VACUUM ${version}`]) {
          await assert.rejects(pool.query(text), /cannot be fenced.*lock\.login/);
        }
        assert.equal((await pool.query(indexes)).rowCount, 0);
        await withoutLocks(() => pool.query(`VACUUM ${version}`));
        await pool.query(insert());
        const login = new module.Client(
          lock.login(postgresUrl(ofPostgres).replace('app@', 'importer@')),
        );
        await login.connect();
        await login.query(index).finally(() => login.end());
        assert.equal((await pool.query(indexes)).rowCount, 1);
      });
    });

    test("such DDL stays an error in the application's transaction", async (test) => {
      const db = await pool.connect();
      test.after(() => db.query('ROLLBACK').finally(() => db.release()));
      await db.query('BEGIN');
      await assert.rejects(
        locked(() => db.query(index)),
        { code: '25001' },
      );
    });

    test('a connection is usable and in autocommit after its `query_timeout`', async (test) => {
      const db = new (fence(module).Client)({ ...options, query_timeout: 300 });
      const blocker = await pool.connect();
      test.after(() => Promise.all([db.end(), blocker.release()]));
      await db.connect();
      await blocker.query('SELECT pg_advisory_lock(1)');
      await assert.rejects(
        locked(() => db.query('SELECT pg_advisory_xact_lock(1)')),
        /timeout/,
      );
      // The wrapper's first rollback times out too.
      await sleep(400);
      await blocker.query('SELECT pg_advisory_unlock(1)');
      const text = `${insert('plain_items')} ON CONFLICT DO NOTHING`;
      // On a busy machine, any statement may time out.
      while (!(await db.query(text).catch((error) => assert.match(error.message, /timeout/)))) {}
      const stored = await blocker.query(`SELECT FROM plain_items WHERE id = ${lastItem}`);
      assert.equal(stored.rowCount, 1);
    });
  });
}

test('a migration of knex creates an index concurrently only without the lock', async (test) => {
  const db = knex({ client: 'pg', connection: postgresUrl(ofPostgres) });
  db.client.driver = fence(pg);
  test.after(() => db.destroy());
  const texts = ['CREATE TABLE people (id int)', 'CREATE INDEX CONCURRENTLY ON people (id)'];
  const migrationSource: knex.Knex.MigrationSource<string> = {
    getMigrations: async () => texts,
    getMigrationName: (text) => text,
    getMigration: async (text) => ({
      config: { transaction: text === texts[0] },
      up: (on) => on.raw(text),
      down: async () => {},
    }),
  };
  const migrate = () => db.migrate.latest({ migrationSource });
  await assert.rejects(locked(migrate), /cannot be fenced.*lock\.login/);
  assert.deepEqual(await locked(() => withoutLocks(migrate)), [2, texts.slice(1)]);
});

test('a loss has an unknown outcome unless lockd has seen the work', async (test) => {
  const [plain, wrapped] = [pgPool(ofPostgres), fence(pgPool(ofPostgres))];
  test.after(() => Promise.all([plain.end(), wrapped.end()]));
  const refused = () => wrapped.query(insert()).catch(() => {});
  const jobs: [string, (lock: Lock) => Promise<unknown>][] = [
    ['unknown', (lock) => lose(lock).then(() => plain.query(insert('plain_items')))],
    ['unknown', (lock) => lose(lock).then(() => lock.check())],
    ['unknown', (lock) => lose(lock).then(() => lock.lost.throwIfAborted())],
    [
      'unknown',
      (lock) =>
        lose(lock)
          .then(() => lock.ticket)
          .then(refused),
    ],
    [
      'unknown',
      (lock) =>
        lose(lock)
          .then(() => lock.login('app'))
          .then(refused),
    ],
    ['rolled-back', (lock) => lose(lock).then(refused)],
    ['rolled-back', (lock) => lose(lock).then(() => lock.fenced(sql, () => {}))],
  ];
  for (const [outcome, job] of jobs) {
    await assert.rejects(locked(job), { name: 'LockLost', outcome }, String(job));
  }
});

for (const name of ['pg', 'mysql2'] as const) {
  test(`${name}: a login fences a plain pool, and works below a wrapped one`, async (test) => {
    const port = name === 'pg' ? ofPostgres : ofMariadb;
    const url = name === 'pg' ? postgresUrl(port) : `mysql://app@127.0.0.1:${port}/shop`;
    const create = (login: string) => {
      const pool =
        name === 'pg'
          ? new pg.Pool({ connectionString: login }).on('error', () => {})
          : mysql.createPool(login);
      test.after(() => pool.end());
      return pool as pg.Pool;
    };
    const lock = await own.lock(`items/${++lastItem}`);
    const [pool, successor] = [
      create(lock.login(url.replace('app@', 'importer@'))),
      fence(create(url)),
    ];
    await pool.query(insert());
    await locked(() => fence(pool).query(insert()));
    await lose(lock);
    await own.withLock(lock.name, {}, () => successor.query(insert()));
    await assert.rejects(pool.query(insert('plain_items')));
    await successor.query(`INSERT INTO plain_items VALUES (${lastItem})`);
  });
}
