/**
 * The table and the random programs of `lockd/client/contract`, with each SQL library.
 * `CONTRACT_FIRST` and `CONTRACT_PROGRAMS` choose the seeds, which the libraries divide among them.
 */

import './tracing.js';
import assert from 'node:assert/strict';
import { describe, type TestContext, test } from 'node:test';
import { inspect, isDeepStrictEqual } from 'node:util';
import { client } from './cell.js';
import { Run, type Setting } from './contract/interpreter.js';
import { LIBRARIES } from './contract/libraries.js';
import { Rival } from './contract/rival.js';
import { generate, mismatch, readScenarios } from './contract/tables.js';
import { behind, mariadb, postgres } from './databases.js';
import { presentations } from './tracing.js';

const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([postgres(), mariadb()]);
const ports = { postgres: ofPostgres, mariadb: ofMariadb };

const programs = generate(200);

describe('the contract of fenced', { concurrency: true }, () => {
  const libraries = Object.entries(LIBRARIES);
  for (const [at, [name, [server, connect]]] of libraries.entries()) {
    const open = async (test: TestContext, isFenced: boolean): Promise<Setting> => {
      const direct = behind.get(ports[server]) as number;
      const library = connect(isFenced ? ports[server] : direct);
      const rival = await Rival.connect(server, direct);
      test.after(() => Promise.all([library.close(), rival.close()]));
      return { server, library, rival, ...(isFenced && { client: own }) };
    };

    // Postgres.js reports the error that ended a connection again on the slot's next connection,
    // also without lockd. So the program after a `disconnect` gets a new pool.
    const renewPool = async (test: TestContext, setting: Setting, program: string) => {
      if (name.startsWith('Postgres.js') && program.includes('disconnect')) {
        await setting.library.close();
        const library = connect(ports[server]);
        test.after(() => library.close());
        setting.library = library;
      }
    };

    test(`${name} gives the results of the table`, async (test) => {
      const setting = await open(test, true);
      const rows = readScenarios('scenarios.txt', server);
      const wrong = [];
      for (const [title, , program = '', ...expected] of rows) {
        const run = new Run(setting);
        const found = mismatch(await run.perform(program), expected);
        await renewPool(test, setting, program);
        if (found !== undefined) {
          wrong.push(`${title}: ${found}: ${run.error}`);
        }
      }
      assert.deepEqual(wrong, []);
      assert(rows.length > 0);
    });

    test(`${name} runs random programs as it does without lockd`, async (test) => {
      const settings = { direct: await open(test, false), fenced: await open(test, true) };
      const share = programs.filter((_, line) => line % libraries.length === at);
      const wrong = [];
      for (const [seed, program = ''] of share) {
        const difference = await compare(program, settings.direct, settings.fenced);
        await renewPool(test, settings.fenced, program);
        if (difference !== undefined) {
          wrong.push(`seed ${seed}: ${program}: ${difference}`);
        }
      }
      test.diagnostic(`${share.length} programs`);
      assert.deepEqual(wrong, []);
    });
  }
});

test('OpenTelemetry has traced the presentations without their tickets', () => {
  const spans = [...presentations].join();
  assert.match(spans, /fence\.ticket/);
  assert.match(spans, /@fence_transaction_ticket/);
  assert.doesNotMatch(spans, /lk1\./);
});

async function compare(program: string, ofDirect: Setting, ofFenced: Setting) {
  const [plain, run] = [new Run(ofDirect), new Run(ofFenced)];
  const [direct, fenced] = [await plain.perform(program), await run.perform(program)];
  if (isDeepStrictEqual(direct, fenced)) {
    return undefined;
  }
  // An inner block has no savepoint, so the transaction sees a failed one's rows until it ends.
  if (program.includes('fail(') && isDeepStrictEqual(fenced.rows, direct.rows)) {
    const joined = await new Run(ofDirect).perform(program.replaceAll('fail(', 'nest('));
    if (isDeepStrictEqual(fenced, joined)) {
      return undefined;
    }
  }
  // A program that continues after the server's rollback may fail, but must commit nothing more.
  const before = run.recordsAtFailure;
  const isExcused =
    before !== undefined &&
    (fenced.ending === 'rolled-back' ||
      (fenced.ending === 'committed' && run.commits.length > 0)) &&
    isDeepStrictEqual(fenced.records.slice(0, before), direct.records.slice(0, before)) &&
    isDeepStrictEqual(run.commits, plain.commits.slice(0, run.commits.length)) &&
    isDeepStrictEqual(fenced.rows, [...(run.commits.at(-1) ?? []), ...run.others]);
  return isExcused ? undefined : `${inspect({ direct, fenced })} ${run.error}`;
}
