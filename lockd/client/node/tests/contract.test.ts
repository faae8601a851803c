/**
 * The table and the random programs of `lockd/client/contract`, with Postgres.js.
 * `CONTRACT_FIRST` and `CONTRACT_PROGRAMS` choose the seeds, which its versions divide among them.
 */

import assert from 'node:assert/strict';
import { subscribe } from 'node:diagnostics_channel';
import { describe, type TestContext, test } from 'node:test';
import { inspect, isDeepStrictEqual } from 'node:util';
import postgresJs from 'postgres';
import { client } from './cell.js';
import { Run, type Setting } from './contract/interpreter.js';
import { erased, ofPostgresJs } from './contract/libraries.js';
import { Rival } from './contract/rival.js';
import { generate, mismatch, readScenarios } from './contract/tables.js';
import { behind, postgres } from './databases.js';
import { postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';

const own = await client();
const server = 'postgres';
const gateway = await postgres();

/** The statements and errors that a tracer sees. */
const traced = new Set<string>();
subscribe('tracing:postgres:query:asyncEnd', (message) => {
  const { query, parameters, error } = Object(message);
  traced.add(JSON.stringify([query, parameters, error?.message]));
});

const programs = generate(200);

describe('the contract of fenced', { concurrency: true }, () => {
  const libraries = Object.entries({ newest: postgresJs, lowest: lowest.postgres });
  for (const [at, [version, create]] of libraries.entries()) {
    const name = `the ${version} Postgres.js`;
    const open = async (test: TestContext, isFenced: boolean): Promise<Setting> => {
      const direct = behind.get(gateway) as number;
      const pool = create(postgresUrl(isFenced ? gateway : direct), { max: 2, onnotice() {} });
      const library = erased(ofPostgresJs(pool));
      const rival = await Rival.connect(server, direct);
      test.after(() => Promise.all([library.close(), rival.close()]));
      return { server, library, rival, ...(isFenced && { client: own }) };
    };

    test(`${name} gives the results of the table`, async (test) => {
      const setting = await open(test, true);
      const rows = readScenarios('scenarios.txt', server);
      const wrong = [];
      for (const [title, , program = '', ...expected] of rows) {
        const run = new Run(setting);
        const found = mismatch(await run.perform(program), expected);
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
        if (difference !== undefined) {
          wrong.push(`seed ${seed}: ${program}: ${difference}`);
        }
      }
      test.diagnostic(`${share.length} programs`);
      assert.deepEqual(wrong, []);
    });
  }
});

test('a tracer has seen the presentations without their tickets', () => {
  const spans = [...traced].join();
  assert.match(spans, /fence\.ticket/);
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
  // A program that continues after the server's rollback may fail, but must commit nothing.
  const before = run.recordsAtFailure;
  const isExcused =
    before !== undefined &&
    fenced.ending === 'rolled-back' &&
    isDeepStrictEqual(fenced.records.slice(0, before), direct.records.slice(0, before)) &&
    isDeepStrictEqual(fenced.rows, run.others);
  return isExcused ? undefined : `${inspect({ direct, fenced })} ${run.error}`;
}
