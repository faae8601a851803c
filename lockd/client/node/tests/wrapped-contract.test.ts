/** The contract of a wrapped pool with each ORM, on a table without a guard rule. */

import './tracing.js';
import assert from 'node:assert/strict';
import { describe, type TestContext, test } from 'node:test';
import { fence, type Lock, LockdError, withoutLocks } from 'lockd';
import { client } from './cell.js';
import type { Setting } from './contract/interpreter.js';
import { Rival } from './contract/rival.js';
import { generate, mismatch, readScenarios } from './contract/tables.js';
import { behind, mariadb, postgres } from './databases.js';
import { presentations } from './tracing.js';
import { PoolRun } from './wrapped/interpreter.js';
import { ORMS } from './wrapped/orms.js';

const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([
  postgres(),
  mariadb('--transaction-isolation=READ-COMMITTED'),
]);
const ports = { postgres: ofPostgres, mariadb: ofMariadb };
const programs = generate(48, '--pool');
let lastOrder = 0;

describe('the contract of a wrapped pool', { concurrency: 12 }, () => {
  const orms = Object.entries(ORMS);
  for (const [at, [name, [server, connect]]] of orms.entries()) {
    const open = async (test: TestContext, isWrapped: boolean, max = 2): Promise<Setting> => {
      const direct = behind.get(ports[server]) as number;
      const library = await connect(
        isWrapped
          ? { port: ports[server], max, wrap: fence }
          : { port: direct, max, wrap: (it) => it },
      );
      const rival = await Rival.connect(server, direct);
      test.after(() => Promise.all([library.close(), rival.close()]));
      return { server, library, rival, ...(isWrapped && { client: own }) };
    };

    test(`${name} gives the results of the table`, async (test) => {
      const wrap: typeof fence = (it) => fence(it, { strict: false });
      const lax = await connect({ port: ports[server], max: 2, wrap });
      test.after(() => lax.close());
      const setting = { ...(await open(test, true)), lax };
      // Unless the long form is asked for, only the two drivers run every row.
      const isWhole = 'CONTRACT_PROGRAMS' in process.env || name === 'pg' || name === 'mysql2';
      const rows = ['pool-scenarios.txt', 'block-scenarios.txt']
        .flatMap((it) => readScenarios(it, server))
        .filter((_, line) => isWhole || line % 7 === at % 7);
      for (const [title, , program = '', ...expected] of rows) {
        const run = new PoolRun(setting);
        const found = mismatch(await run.perform(program), expected);
        assert.equal(found, undefined, `${title}: ${found}: ${run.error}`);
      }
      assert(rows.length > 0);
    });

    test(`${name} runs random programs, and commits nothing after a loss`, async (test) => {
      const [direct, wrapped] = [await open(test, false), await open(test, true)];
      for (const [seed, program = ''] of programs.filter((_, n) => n % orms.length === at)) {
        await compare(program, direct, wrapped).catch((error) =>
          assert.fail(`seed ${seed}: ${program}: ${error}`),
        );
      }
    });

    test(`${name} keeps two holders and a request apart on one connection`, async (test) => {
      const { library } = await open(test, true, 1);
      const orders = [++lastOrder, ++lastOrder];
      // The ledger's rule admits a row only with the ticket of its order.
      const append = (order: number, on = library.pool) =>
        library.query(on, `INSERT INTO ledger (order_id, token) VALUES (${order}, 1)`);
      const caller = async (lock?: Lock) => {
        for (const order of orders) {
          const both = [
            append(order),
            library.transaction(async (on) => void (await append(order, on))),
          ];
          const expected = lock?.name === `orders/${order}` ? 'fulfilled' : 'rejected';
          assert.deepEqual(
            (await Promise.allSettled(both)).map((it) => it.status),
            [expected, expected],
          );
        }
      };
      await Promise.all([
        ...orders.map((it) => own.withLock(`orders/${it}`, {}, caller)),
        withoutLocks(caller),
      ]);
    });
  }
});

test('OpenTelemetry has traced the presentations without their tickets', () => {
  const spans = [...presentations].join();
  assert.match(spans, /fence\.ticket/);
  assert.match(spans, /@fence_transaction_ticket/);
  assert.doesNotMatch(spans, /lk1\./);
});

async function compare(program: string, ofDirect: Setting, ofWrapped: Setting): Promise<void> {
  const [plain, run] = [new PoolRun(ofDirect), new PoolRun(ofWrapped)];
  const [direct, wrapped] = [await plain.perform(program), await run.perform(program)];
  assert.deepEqual(run.atLoss, plain.atLoss);
  if (run.atLoss === undefined) {
    assert.deepEqual(wrapped, direct);
  } else {
    assert.deepEqual(wrapped.rows, [...run.atLoss.rows, ...run.others]);
    assert(!wrapped.records.slice(run.atLoss.records.length).includes('ok'));
  }
  if (run.error instanceof LockdError && wrapped.rows.some((row) => row < 100)) {
    assert.notEqual(run.error.outcome, 'rolled-back');
  }
}
