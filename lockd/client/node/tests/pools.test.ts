/**
 * Eight workers share a pool of two connections, their locks are broken at random, and other
 * requests write without a lock. `LOCKD_POOL_WRITES` sets the number of writes for each library.
 */

import assert from 'node:assert/strict';
import { type TestContext, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Redis } from 'ioredis';
import { fence, type Lock, UnknownError, withoutLocks } from 'lockd';
import { breakLock, client } from './cell.js';
import { servers } from './databases.js';
import { type Append, appendToLedger, LIBRARIES, type Library, readLedger } from './libraries.js';
import { ORMS } from './wrapped/orms.js';

const WRITES = Number(process.env.LOCKD_POOL_WRITES ?? 80);
const WORKERS = 8;
const ORDERS = 3;
/** A short run needs a high rate to see breaks at all. Each one starts a process. */
const BREAK_RATE = WRITES > 1000 ? 0.01 : 0.1;
/** The token that a request without a lock writes. */
const NO_LOCK = 0n;

const WRAPPED = [
  ...['pg', 'mysql2', 'knex with a pool', 'knex with a module'],
  ...['Drizzle on PostgreSQL', 'Drizzle on MariaDB', 'Prisma'],
];

type Fence = (lock: Lock, work: (append: Append) => Promise<void>) => Promise<unknown>;
type Ledger = Pick<Library, 'append' | 'ledger'>;

const own = await client();
const ports = await servers();
let nextOrder = 0;

class Workload {
  readonly counts = { written: 0, broken: 0, lost: 0, unknown: 0, refused: 0, withoutLock: 0 };
  readonly #library: Ledger;
  readonly #fence: Fence;
  readonly #orders = Array.from({ length: ORDERS }, () => nextOrder++);
  /** The highest token that has been written to each order. */
  readonly #newest = new Map<number, bigint>();

  constructor(library: Ledger, fence: Fence) {
    this.#library = library;
    this.#fence = fence;
  }

  async runUntil(isDone: () => boolean): Promise<void> {
    const repeat = async (request: () => Promise<void>) => {
      while (!isDone()) {
        await request();
      }
    };
    const workers = Array.from({ length: WORKERS }, () => repeat(() => this.#writeUnderLock()));
    await Promise.all([...workers, repeat(() => this.#writeWithoutLock())]);
  }

  /** A write is stale if a higher token precedes it in the ledger. */
  async audit(): Promise<{ stale: number; unlocked: number; entries: number }> {
    const found = { stale: 0, unlocked: 0, entries: 0 };
    for (const order of this.#orders) {
      let highest = NO_LOCK;
      for (const token of await withoutLocks(() => this.#library.ledger(order))) {
        found.entries += 1;
        found.unlocked += Number(token === NO_LOCK);
        found.stale += Number(token !== NO_LOCK && token < highest);
        highest = token > highest ? token : highest;
      }
    }
    return found;
  }

  #anyOrder(): number {
    return this.#orders[Math.floor(Math.random() * ORDERS)] as number;
  }

  async #writeUnderLock(): Promise<void> {
    const order = this.#anyOrder();
    const breaksAfter = Math.random() < BREAK_RATE ? Math.round(Math.random()) : undefined;
    let written = 0;
    const job = async (lock: Lock) => {
      await this.#fence(lock, async (append) => {
        for (; written < 2; written++) {
          if (written === breaksAfter) {
            await this.#stall(lock, order);
          }
          await append(order, lock.token);
          if (lock.token > (this.#newest.get(order) ?? NO_LOCK)) {
            this.#newest.set(order, lock.token);
          }
        }
      });
      this.counts.written += written;
    };
    await own.withLock(`orders/${order}`, {}, job).catch((error) => {
      // Prisma throws an error of its own, with the original's code.
      const isLost = error.code === 'LOCK_LOST';
      const isUnknown = error instanceof UnknownError;
      this.counts[isLost ? 'lost' : isUnknown ? 'unknown' : 'refused'] += 1;
    });
  }

  /** Loses the lock and lets a successor write, unless that one cannot get a connection. */
  async #stall(lock: Lock, order: number): Promise<void> {
    await breakLock(lock.name, '--now');
    this.counts.broken += 1;
    for (let turn = 0; turn < 50 && (this.#newest.get(order) ?? NO_LOCK) <= lock.token; turn++) {
      await sleep(10);
    }
  }

  async #writeWithoutLock(): Promise<void> {
    this.counts.withoutLock += 1;
    await withoutLocks(() => this.#library.append(this.#anyOrder(), NO_LOCK)).catch(() => {});
    await sleep(5);
  }
}

async function assertFenced(test: TestContext, workload: Workload): Promise<void> {
  const { counts } = workload;
  const isDone = () => counts.written >= WRITES && counts.lost >= 2;
  await workload.runUntil(() => isDone() || counts.refused > WRITES);
  const { stale, unlocked, entries } = await workload.audit();
  test.diagnostic(JSON.stringify({ stale, unlocked, ...counts }));
  assert.deepEqual({ stale, unlocked }, { stale: 0, unlocked: 0 });
  assert(isDone() && entries >= counts.written && counts.withoutLock > 0);
}

for (const [name, [server, open]] of Object.entries(LIBRARIES)) {
  test(`${name}: fenced lets no stale or unlocked write through`, async (test) => {
    const library = await open(ports[server]);
    test.after(() => library.close());
    await assertFenced(test, new Workload(library, library.fenced));
  });
}

for (const name of WRAPPED) {
  test(`${name}: a wrapped pool lets no stale or unlocked write through`, async (test) => {
    const [server, open] = ORMS[name] ?? assert.fail(name);
    const { pool, query, transaction, close } = await open({
      port: ports[server],
      max: 2,
      wrap: fence,
    });
    test.after(() => close());
    const appendOn =
      (on: object): Append =>
      (order, token) =>
        query(on, appendToLedger(order, token));
    const ledger = async (order: number) =>
      (await query(pool, readLedger(order))).map((row) => BigInt(String(row.token)));
    const inTransaction: Fence = (_, work) => transaction((on) => work(appendOn(on)));
    await assertFenced(test, new Workload({ append: appendOn(pool), ledger }, inTransaction));
  });
}

// Shows that the workload and the audit can find both faults.
test('a ticket on a shared Redis client lets both through', { timeout: 300_000 }, async (test) => {
  const [, open] = LIBRARIES.ioredis ?? assert.fail();
  const library = await open(ports.redis);
  test.after(() => library.close());
  const workload = new Workload(library, async (lock, work) => {
    await (library.target as Redis).call('FENCE', 'TICKET', lock.ticket);
    await work(library.append);
  });
  const { counts } = workload;
  let found = await workload.audit();
  while ((found.stale === 0 || found.unlocked === 0) && !test.signal.aborted) {
    const broken = counts.broken + 4;
    await workload.runUntil(() => counts.broken >= broken || test.signal.aborted);
    found = await workload.audit();
  }
  test.diagnostic(JSON.stringify({ ...found, ...counts }));
  assert(found.stale > 0 && found.unlocked > 0);
});
