/** The end of a program or of a thread: nothing hangs, and every lock is given back. */

import assert from 'node:assert/strict';
import { type ChildProcess, spawn } from 'node:child_process';
import { once } from 'node:events';
import { test } from 'node:test';
import { Worker } from 'node:worker_threads';
import { client, config, nodes } from './cell.js';

const own = await client();

/** Longer than the tests take: a lock is free because it was given back. */
const TTL = 600_000;

const begin = `
  import { connect } from 'lockd';
  const client = await connect({ config: ${JSON.stringify(config)}, ttl: ${TTL} });
`;

/** Runs a program that has a `client`. */
function run(source: string): ChildProcess {
  const program = ['--input-type=module', '--eval', begin + source];
  return spawn(process.execPath, program, { stdio: ['pipe', 'pipe', 'inherit'] });
}

const endings = {
  'comes to its end': [0, 'lock.lost;'],
  'exits while it waits': [3, 'client.lock("held by the test"); process.exit(3);'],
  'is ended by an error': [7, 'process.on("uncaughtException", () => process.exit(7)); throw 1;'],
} as const;

for (const [ending, [code, source]] of Object.entries(endings)) {
  test(`a program that ${ending} gives its locks back`, async () => {
    await using _ = await own.lock('held by the test');
    const program = run(`const lock = await client.lock("left"); ${source}`);
    assert.deepEqual(await once(program, 'exit'), [code, null]);
    await (await own.lock('left', { wait: 0 })).release();
  });
}

test('a program ends although the cell is gone', async () => {
  const program = run('await client.lock("cut off"); console.log(); process.stdin.resume();');
  assert(program.stdin && program.stdout);
  await once(program.stdout, 'data');
  nodes.kill('SIGSTOP');
  program.stdin.end();
  const ended = await once(program, 'exit').finally(() => nodes.kill('SIGCONT'));
  assert.deepEqual(ended, [0, null]);
});

test('a thread gives its locks back when it ends, or is ended', async () => {
  const source = `
    const { parentPort } = require('node:worker_threads');
    const { connect } = require('lockd');
    connect({ config: ${JSON.stringify(config)}, ttl: ${TTL} }).then(async (client) => {
      await client.lock('of a thread');
      parentPort.postMessage('held');
  `;
  const ending = new Worker(`${source} });`, { eval: true });
  assert.deepEqual(await once(ending, 'exit'), [0]);
  const waiting = new Worker(`${source} await client.lock('of a thread'); });`, { eval: true });
  await once(waiting, 'message');
  await waiting.terminate();
  await (await own.lock('of a thread', { wait: 5000 })).release();
});

test('a terminated worker releases its locks when no other thread has loaded lockd', async (test) => {
  const worker = `
    const { parentPort } = require('node:worker_threads');
    const { connect } = require('lockd');
    connect({ config: ${JSON.stringify(config)}, ttl: ${TTL} }).then(async (client) => {
      globalThis.lock = await client.lock('of the only worker');
      setInterval(() => {}, ${TTL});
      parentPort.postMessage('held');
    });
  `;
  const main = `
    const { Worker } = require('node:worker_threads');
    const worker = new Worker(${JSON.stringify(worker)}, { eval: true });
    worker.on('message', () => worker.terminate().then(console.log));
    process.stdin.resume();
  `;
  const program = spawn(process.execPath, ['--eval', main], { stdio: ['pipe', 'pipe', 'inherit'] });
  test.after(() => program.kill());
  await Promise.race([once(program.stdout, 'data'), once(program, 'exit')]);
  assert.equal(program.exitCode, null);
  await (await own.lock('of the only worker', { wait: 30_000 })).release();
});
