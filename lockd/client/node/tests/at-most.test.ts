/** `atMost`, which gives up the lock of a holder that hangs. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';
import { currentLock, fence } from 'lockd';
import { startCell } from 'lockd/testing';
import pg from 'pg';
import postgresJs from 'postgres';
import { client, config, directory } from './cell.js';
import { behind, postgres } from './databases.js';
import { pgPool, postgresUrl } from './libraries.js';
import { start } from './programs.js';

const own = await client();
const gateway = await postgres();
const database = postgresUrl(gateway);

const HOUR = 3_600_000;
const tooLong = {
  name: 'LockLost',
  reason: 'held-too-long',
  message: /held for longer than `atMost` allows/,
};

/**
 * Writes in a fenced transaction, and hangs until a file exists. If the limit passes before the
 * write, as on a loaded machine, it starts again with a longer one.
 */
const HOLDER = `
  import { existsSync, writeSync } from 'node:fs';
  import { connect, fence } from 'lockd';
  import pg from 'pg';

  const [config, connectionString, item, moment, resume] = process.argv.slice(2);
  const client = await connect(config, { ttl: 600_000, connectTimeout: 60_000 });
  const pool = fence(new pg.Pool({ connectionString }));
  const other = await client.lock('other/' + item);
  for (const atMost of [1000, 4000, 16_000, 64_000]) {
    const connection = (await pool.connect()).on('error', () => {});
    await connection.query('BEGIN');
    const lock = await client.lock('items/' + item, { atMost });
    try {
      await lock.lend(() => connection.query('INSERT INTO items VALUES ($1)', [item]));
    } catch {
      connection.release(true);
      await lock.release().catch(() => {});
      continue;
    }
    if (moment === 'after the release') {
      await lock.release();
    }
    writeSync(1, 'hangs\\n');
    while (!existsSync(resume)) {
      // Never returns to the event loop, but leaves the processor to other tests.
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 5);
    }
    const verdict = await connection.query('COMMIT').then(() => 'committed', () => 'refused');
    other.check();
    writeSync(1, verdict + ': ' + lock.lost.reason.message);
    process.exit();
  }
`;

for (const [item, moment] of ['before the release', 'after the release'].entries()) {
  test(`a holder whose event loop spins ${moment} is replaced, and cannot commit`, async () => {
    const [file, resume] = [join(import.meta.dirname, 'hangs.mjs'), join(directory, moment)];
    await writeFile(file, HOLDER);
    const command = [process.execPath, file, config, database, `${item}`, moment, resume];
    const { running } = await start(command, /^hangs$/m, { signal: 'SIGKILL' });
    const pool = fence(new pg.Pool({ connectionString: database }));
    // The insertion waits for the holder's transaction, and fails if that commits.
    await own.withLock(`items/${item}`, { wait: 100_000 }, () =>
      pool.query('INSERT INTO items VALUES ($1)', [item]),
    );
    await pool.end();
    await assert.rejects(own.lock(`other/${item}`, { wait: 0 }), { name: 'NotAvailable' });
    let said = '';
    running.stdout?.on('data', (data) => {
      said += data;
    });
    const [[code]] = await Promise.all([once(running, 'close'), writeFile(resume, '')]);
    assert.match(said, /^refused: .*held for longer than `atMost` allows/);
    assert.equal(code, 0);
  });
}

test('the signal, a check and a late release name the option', async () => {
  const lock = await own.lock('late', { atMost: 50 });
  if (!lock.lost.aborted) {
    await once(lock.lost, 'abort');
  }
  assert.throws(() => lock.lost.throwIfAborted(), tooLong);
  assert.throws(() => lock.check(), tooLong);
  await assert.rejects(lock.release(), tooLong);
});

test("the test cell's clock ends every kind of lock, and no other", async () => {
  await using cell = await startCell();
  const [holder, successor] = [await cell.connect(), await cell.connect()];
  const atMost = 120_000;
  const unlimited = await holder.lock('unlimited');
  const locks = [
    await holder.lock('a', { atMost, owner: 'me', reentries: 2 }),
    await holder.lock('a', { owner: 'me', reentries: 2 }),
    await holder.semaphore('permits', 1, { atMost }),
    await holder.allOf(['b', 'c'], { atMost }),
    await holder.anyOf(['d', 'e'], { atMost }),
    await holder.election('leader').campaign({ atMost }),
  ];
  const signals = locks.map((it) => it.lost);
  await cell.advance(1000);
  assert(signals.every((it) => !it.aborted));
  await cell.advance(atMost);
  assert(signals.every((it) => it.aborted));
  await successor.allOf(['a', 'b', 'c', 'd', 'leader'], { wait: 0 });
  unlimited.check();
});

test('`locked` limits each call, and a timely one reports no loss', async () => {
  await using cell = await startCell();
  const holder = await cell.connect();
  const work = holder.locked('decorated', { atMost: 120_000 })(async (milliseconds: number) => {
    await cell.advance(milliseconds);
    return currentLock().lost;
  });
  const timely = await work(1000);
  await assert.rejects(work(120_000), tooLong);
  assert(!timely.aborted);
});

test('a wait is no deadlock once the limit has freed the lock from a transaction', async () => {
  await using cell = await startCell();
  const [holder, successor] = [await cell.connect(), await cell.connect()];
  const pool = postgresJs(database);
  const lock = await holder.lock('kept', { atMost: 120_000 });
  const work = lock.fenced(pool, async () => {
    await lock.release();
    await cell.advance(120_000);
    await successor.lock('kept', { wait: 0 });
    // Longer than the 10 s after which a wait for a kept lock fails.
    await holder.lock('kept', { signal: AbortSignal.timeout(12_000) });
  });
  await assert.rejects(work, { name: 'TimeoutError' });
  await pool.end();
});

test('taking a kept lock again sets its limit anew, until the limit has passed', async (test) => {
  await using cell = await startCell();
  const holder = await cell.connect();
  const pool = fence(pgPool(behind.get(gateway) as number));
  const db = await pool.connect();
  test.after(() => Promise.all([db.release(true), pool.end()]));
  const round = (options: { atMost?: number }, milliseconds: number) =>
    holder.withLock('polled', { wait: 0, ...options }, async (lock) => {
      await cell.advance(milliseconds);
      await db.query('SELECT 1');
      return lock.token;
    });
  await db.query('BEGIN');
  const token = await round({ atMost: 120_000 }, 80_000);
  assert.equal(await round({ atMost: 120_000 }, 80_000), token);
  assert.equal(await round({}, 240_000), token);
  await assert.rejects(round({ atMost: 120_000 }, 120_000), tooLong);
  await holder.withLock('polled', {}, (lock) => assert(lock.token > token));
  await assert.rejects(db.query('COMMIT'), tooLong);
});

test('a long limit changes nothing', async () => {
  for (const atMost of [HOUR, 1e30, Number.POSITIVE_INFINITY]) {
    await own.withLock('long', { atMost }, (lock) => lock.check());
  }
});

test('an invalid limit is refused before any call', () => {
  for (const atMost of [0, -1, Number.NaN, '1m', null] as number[]) {
    assert.throws(() => own.locked('invalid', { atMost }), /`atMost` must be a number/);
  }
  assert.throws(() => own.locked('invalid', { atMost: HOUR, delayAfterExpiry: 1 }), {
    name: 'InvalidArgument',
    message: /`atMost` and `delayAfterExpiry` do not go together/,
  });
});
