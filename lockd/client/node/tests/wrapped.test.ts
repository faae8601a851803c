/** Behaviour of wrapped pools that the contract's programs cannot express. */

import assert from 'node:assert/strict';
import { AsyncResource } from 'node:async_hooks';
import { once } from 'node:events';
import { describe } from 'node:test';
import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient } from '@prisma/client';
import { fence, type Lock, prismaLocks, withoutLocks } from 'lockd';
import { startCell } from 'lockd/testing';
import mysql from 'mysql2/promise';
import pg from 'pg';
import { client } from './cell.js';
import { lose } from './contract/interpreter.js';
import { Rival } from './contract/rival.js';
import { behind, mariadb, postgres } from './databases.js';
import { countFlights } from './flights.js';
import { mysqlOptions, pgPool, postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';
import { atEnd } from './programs.js';
import { capture, loseUnnoticed } from './wrapped/interpreter.js';
import { ORMS } from './wrapped/orms.js';
import { test } from './wrapped/service.js';

const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([postgres(), mariadb()]);
const ports = { postgres: ofPostgres, mariadb: ofMariadb };
let lastItem = 0;

/** `items` has a guard rule, so a successful insert proves that a ticket was presented. */
const insert = (table = 'items') => `INSERT INTO ${table} VALUES (${++lastItem})`;
const locked = <T>(work: (lock: Lock) => T | Promise<T>) =>
  own.withLock(`items/${++lastItem}`, {}, work);
const isHeld = async (name: string) => (await own.who(name)).holders.length > 0;
const REFUSED = { name: 'LockLost', message: /withoutLocks/ };

for (const name of ['pg', 'pg, lowest version', 'mysql2']) {
  const [server, connect] = ORMS[name] ?? assert.fail(name);
  const open = async (port = ports[server]) => {
    const library = await connect({ port, max: 2, wrap: fence });
    atEnd(() => library.close());
    return { ...library, send: (text: string, on = library.pool) => library.query(on, text) };
  };

  describe(name, async () => {
    const { pool, send, transaction } = await open();

    test('lent work is refused after the release, and can leave the lock', async () => {
      const inBlock = await locked((lock) => lock.lend(capture));
      const work = () => send(insert('plain_items'));
      await assert.rejects(inBlock(work), REFUSED);
      await inBlock(() => withoutLocks(work));
      await work();
    });

    test('a lent lock counts its transactions, and a shared lock is skipped', async () => {
      await using lock = await own.lock(`items/${++lastItem}`);
      await assert.rejects(send(insert()));
      await own.withLock('rates', { shared: true }, () =>
        lock.lend(async () => {
          await send(insert());
          await transaction(
            async (on) => void (await Promise.all([send(insert(), on), send(insert(), on)])),
          );
        }),
      );
      assert.equal(lock.fencedTransactions, 2);
    });

    test('an open transaction keeps its lock, which only its own context takes again', async () => {
      const name = `items/${++lastItem}`;
      const request = AsyncResource.bind(() => own.withLock(name, { wait: 0 }, () => {}));
      await transaction(async (on) => {
        for (let round = 0; round < 3; round++) {
          await own.withLock(name, { wait: 0 }, () => send(insert(), on));
        }
        await assert.rejects(request, { code: 'NOT_AVAILABLE' });
      });
      assert.equal(await isHeld(name), false);
    });

    test('a task that takes a kept lock reads only after the commit', async () => {
      const name = `items/${++lastItem}`;
      let reading: Promise<unknown[]> | undefined;
      await transaction(async (on) => {
        await own.withLock(name, {}, () => send(insert(), on));
        reading = own.withLock(name, {}, () => send(`SELECT id FROM items WHERE id = ${lastItem}`));
        await send(server === 'postgres' ? 'SELECT pg_sleep(0.2)' : 'DO SLEEP(0.2)', on);
      });
      assert.equal((await reading)?.length, 1);
    });

    test('a lock joins under REPEATABLE READ only before the snapshot', async () => {
      const job = (reads: boolean) =>
        transaction(async (on) => {
          await (server === 'postgres' &&
            send('SET TRANSACTION ISOLATION LEVEL REPEATABLE READ', on));
          await (reads && send('SELECT * FROM items', on));
          await locked(async () => {
            for (const text of ['SAVEPOINT a', insert(), 'ROLLBACK TO a', insert()]) {
              await send(text, on);
            }
          });
        });
      await job(false);
      await assert.rejects(
        job(true),
        /cannot join this transaction, whose snapshot.*READ COMMITTED/,
      );
    });

    test('the transaction after a chained commit is fenced', async () => {
      const work = async (on: object) => {
        for (const text of [insert(), '/* a; b */ COMMIT AND CHAIN', insert()]) {
          await send(text, on);
        }
      };
      await locked(() => transaction(work));
    });

    test("the bound locks are presented beside the application's own ticket", async () => {
      const [outer, inner] = [++lastItem, ++lastItem];
      const text = `INSERT INTO ledger (order_id, token) VALUES (${outer}, 1), (${inner}, 1)`;
      await using lock = await own.lock(`orders/${inner}`);
      const set =
        server === 'postgres' ? 'SET LOCAL fence.ticket' : 'SET @fence_transaction_ticket';
      await own.withLock(`orders/${outer}`, {}, () =>
        transaction(async (on) => {
          await send(`${set} = '${lock.ticket}'`, on);
          await send(text, on);
        }),
      );
    });

    test('`fenced` refuses a wrapped pool, and names the way', async () => {
      const job = locked((lock) => lock.fenced(pool, () => assert.fail('it ran')));
      await assert.rejects(job, { name: 'InvalidArgument', message: /fence\(pool\).*lock\.login/ });
    });

    test('a loss after a commit has the outcome committed', async () => {
      const job = locked(async (lock) => {
        await send(insert());
        await lose(lock);
        await send(insert());
      });
      await assert.rejects(job, { ...REFUSED, outcome: 'committed' });
    });

    test('a loss after a read says that the commit may have been only a read', async () => {
      const job = locked(async (lock) => {
        await send('SELECT count(*) FROM items');
        await lose(lock);
        await send(insert());
      });
      await assert.rejects(job, { outcome: 'committed', message: /only a read: check the data/ });
    });

    test('a stale second lock leaves the first one usable', async () => {
      await locked(async () => {
        const second = await own.lock(`items/${++lastItem}`);
        await loseUnnoticed(second);
        await own.withLock(second.name, {}, () => send(insert()));
        await assert.rejects(
          second.lend(() => send(insert())),
          new RegExp(`lock ${second.name}:`),
        );
        await send(insert());
      });
    });

    test('a server without a gateway serves only the test cell, until a loss', async () => {
      const { send } = await open(behind.get(ports[server]));
      await assert.rejects(
        locked(() => send(insert('plain_items'))),
        { name: 'NoGateway', message: /replica.*primary.*withoutLocks/ },
      );
      assert.deepEqual(await send(`SELECT id FROM plain_items WHERE id = ${lastItem}`), []);
      await using cell = await startCell();
      const lock = await (await cell.connect()).lock('job');
      await lock.lend(() => send(insert('plain_items')));
      await cell.breakLock('job');
      await assert.rejects(
        lock.lend(() => send(insert('plain_items'))),
        REFUSED,
      );
      assert.equal(lock.fencedTransactions, 1);
    });

    test('only work under a lock takes more round trips', async () => {
      const counter = await countFlights(ports[server]);
      const { send, transaction } = await open(counter.port);
      const count = async () => {
        counter.flights = 0;
        await send(insert('plain_items'));
        const alone = counter.flights;
        await transaction(async (on) => void (await send(insert('plain_items'), on)));
        return [alone, counter.flights - alone];
      };
      await locked(count);
      assert.deepEqual(await count(), [1, 3]);
      assert.deepEqual(await locked(count), [server === 'postgres' ? 4 : 2, 4]);
    });
  });
}

test('a limited wait for a lock that a wrapped pool keeps times out', async (test) => {
  const pool = fence(pgPool(ofPostgres));
  const db = await pool.connect();
  test.after(() => pool.end());
  const name = `items/${++lastItem}`;
  const request = AsyncResource.bind(() => own.lock(name, { wait: 300 }));
  await db.query('BEGIN');
  await own.withLock(name, {}, () => db.query(insert()));
  await assert.rejects(request, { code: 'TIMED_OUT' });
  await db.query('COMMIT');
  db.release();
});

for (const [version, module] of Object.entries({ newest: pg, lowest: lowest.pg })) {
  describe(`the ${version} module of pg`, () => {
    const pool = new (fence(module).Pool)({ connectionString: postgresUrl(ofPostgres), max: 1 });
    atEnd(() => pool.end());

    test('a statement that cannot be fenced names the way out', async () => {
      for (const text of [
        'DO $$ BEGIN COMMIT; END $$',
        `COMMIT; ${insert()}`,
        `DO $$ BEGIN SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; ${insert()}; END $$`,
        `SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; ${insert('plain_items')}`,
      ]) {
        await assert.rejects(
          locked(() => pool.query(text)),
          /cannot be fenced.*lock\.login.*withoutLocks/,
        );
      }
      await locked(() => withoutLocks(() => pool.query('DO $$ BEGIN COMMIT; END $$')));
      await assert.rejects(
        locked(() => pool.query('BEGIN')),
        /take a connection/,
      );
    });

    test('a text with a whole transaction is fenced, whatever it quotes', async () => {
      const quoted = `SELECT ';commit;', E'\\';commit;', $a$;commit;$a$ AS ";end;" /* /**/;end; */`;
      const text = `BEGIN ISOLATION LEVEL SERIALIZABLE; ${quoted}; --;end;\n${insert()}; COMMIT;`;
      const results = [await locked(() => pool.query(text))].flat();
      assert.deepEqual(
        results.map((it) => it.command),
        ['BEGIN', 'SELECT', 'INSERT', 'COMMIT'],
      );
    });

    test('a listener on a pooled client inherits its locks, and can be removed', async (test) => {
      const db = await pool.connect();
      test.after(() => db.release());
      await db.query('LISTEN jobs');
      let listener = () => {};
      const written = new Promise((resolve) => {
        listener = () => resolve(db.query(insert()));
      });
      await locked(async () => {
        db.on('notification', listener);
        await Promise.all([db.query('NOTIFY jobs'), written]);
      });
      assert.equal(db.off('notification', listener).listenerCount('notification'), 0);
    });

    test('callbacks keep their locks in a full pool', async () => {
      const chain = () =>
        new Promise((resolve) => {
          pool.connect((_, db, release) =>
            db?.query('SELECT 1', () => {
              release();
              pool.query(insert(), (error) => resolve(!error));
            }),
          );
        });
      await using lock = await own.lock(`items/${++lastItem}`);
      const chains = [chain(), lock.lend(chain), chain(), lock.lend(chain)];
      assert.deepEqual(await Promise.all(chains), [false, true, false, true]);
    });

    test('a connection that returns in its transaction passes on no ticket or lock', async () => {
      const warned = once(process, 'warning');
      const { name } = await locked(async (lock) => {
        const db = await pool.connect();
        await db.query(`BEGIN; ${insert()}`);
        db.release();
        return lock;
      });
      assert.equal((await warned)[0].code, 'LOCKD_NOT_COMMITTED');
      await assert.rejects(pool.query(insert()), { code: 'FN002' });
      await own.withLock(name, {}, () => {});
    });

    test('a gateway that cannot fence whole transactions is refused', async (test) => {
      class BehindOldGateway extends module.Client {
        override query(text: unknown, ...rest: unknown[]): never {
          const asked = String(text).includes('fence.scope') ? 'SELECT NULL' : text;
          return Reflect.apply(super.query, this, [asked, ...rest]) as never;
        }
      }
      const old = fence(new module.Pool({ ...pool.options, Client: BehindOldGateway }));
      test.after(() => old.end());
      await assert.rejects(
        locked(() => old.query(insert())),
        /too old/,
      );
    });
  });
}

describe('the module of mysql2', () => {
  const options = { ...mysqlOptions(ofMariadb), multipleStatements: true };
  const pool = fence(mysql).createPool({ ...options, connectionLimit: 1 });
  atEnd(() => pool.end());

  test('each way to send a statement is fenced, and leaves no ticket', async (test) => {
    const single = await fence(mysql).createConnection(options);
    test.after(() => single.end());
    const prepared = await single.prepare('INSERT INTO items VALUES (?)');
    const ways: (() => Promise<unknown>)[] = [
      () => pool.execute('INSERT INTO items VALUES (?)', [++lastItem]),
      () => prepared.execute([++lastItem]),
      () => single.query({ sql: insert() }),
    ];
    for (const way of ways) {
      await locked(way);
      await assert.rejects(way, { sqlState: 'FN002' });
    }
  });

  test('a statement that fails before it runs leaves no ticket', async () => {
    for (const text of ['no SQL', 'SELECT ?']) {
      await assert.rejects(
        locked(() => pool.execute(text, text === 'no SQL' ? [] : [undefined as never])),
      );
      await assert.rejects(pool.query(insert()), { sqlState: 'FN002' });
    }
  });

  test('a statement that uses no table leaves no ticket', async () => {
    for (const text of ['SELECT 1', 'SELECT @a', 'SET @a = (1)', 'SAVEPOINT a', 'DO 0']) {
      await locked(() => pool.query(text));
      await assert.rejects(pool.query(insert()), { sqlState: 'FN002' }, text);
    }
  });

  test('work that continues after a deadlock is still fenced', async (test) => {
    const rival = await Rival.connect('mariadb', behind.get(ofMariadb) as number);
    test.after(() => rival.close());
    await locked(async (lock) => {
      await using db = await pool.getConnection();
      await db.query('SET TRANSACTION ISOLATION LEVEL READ COMMITTED');
      await db.beginTransaction();
      await rival.deadlock((text) => db.query(text).then(() => []));
      await db.query(insert());
      assert.equal(lock.fencedTransactions, 2);
    });
    await pool.query(insert('plain_items'));
  });

  test('statements are fenced after an implicit commit, and with autocommit off', async (test) => {
    const single = await fence(mysql).createConnection(options);
    test.after(() => single.end());
    const texts = [
      ...['BEGIN', insert(), 'CREATE TABLE notes (id int)', insert()],
      ...['BEGIN', insert(), 'ANALYZE TABLE notes', insert()],
      ...['BEGIN', insert(), 'BEGIN', insert(), 'COMMIT'],
      ...['BEGIN', `${insert()}; ${insert()}`, insert(), 'COMMIT'],
      ...['START TRANSACTION WITH CONSISTENT SNAPSHOT', insert(), 'COMMIT'],
      ...['SET autocommit = 0', insert(), 'COMMIT', insert(), 'ROLLBACK'],
    ];
    await locked(async () => {
      await assert.rejects(single.query(`${texts[1]}; ${texts[3]}`), /cannot be fenced/);
      for (const text of texts) {
        await single
          .query(text)
          .catch((error) => assert.fail(`${texts.indexOf(text)}, ${text}: ${error}`));
      }
    });
    assert.deepEqual((await pool.query(`SELECT id FROM items WHERE id = ${lastItem - 1}`))[0], []);
  });
});

test("Prisma's batching gives a request no ticket of a holder", async (test) => {
  const adapter = new PrismaPg(fence(pgPool(ofPostgres)), { disposeExternalPool: true });
  const transactionOptions = { maxWait: 120_000, timeout: 120_000 };
  const prisma = new PrismaClient({ adapter, transactionOptions }).$extends(prismaLocks);
  test.after(() => prisma.$disconnect());
  const data = { order_id: ++lastItem, token: 1 };
  await using lock = await own.lock(`orders/${data.order_id}`);
  await prisma.$transaction((ofHolder) =>
    prisma.$transaction(async (ofRequest) => {
      await Promise.all([
        lock.lend(() => ofHolder.entry.create({ data })),
        assert.rejects(async () => await ofRequest.entry.create({ data }), /FN002/),
      ]);
    }),
  );
  await lock.lend(() =>
    prisma.$transaction([prisma.entry.create({ data }), prisma.entry.create({ data })]),
  );
  assert.equal(await prisma.entry.count({ where: data }), 3);
  assert.equal(lock.fencedTransactions, 2);
});

test('an object that cannot be wrapped is reported', () => {
  assert.throws(() => fence(new pg.Client() as never), /takes a pool/);
  assert.throws(() => fence(mysql).createPoolCluster(), /with callbacks/);
});
