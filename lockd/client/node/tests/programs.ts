/** Programs that the tests of a file start, and what is left of them in the end. */

import assert from 'node:assert/strict';
import { type ChildProcess, type SpawnOptions, spawn } from 'node:child_process';
import { once } from 'node:events';
import { chownSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';

type User = Pick<SpawnOptions, 'uid' | 'gid'>;

/** `--test-timeout` limits each test, but neither a file's set-up nor its exit. */
const FILE_MS_MAX = 1_200_000;

const children = new Set<ChildProcess>();

setTimeout(() => {
  console.error(`${process.argv[1]} has not ended after ${FILE_MS_MAX / 60_000} minutes`);
  for (const child of children) {
    child.kill('SIGKILL');
  }
  process.exit(1);
}, FILE_MS_MAX).unref();

const endings: (() => unknown)[] = [];

after(async () => {
  for (const end of endings.reverse()) {
    await end();
  }
});

/** Does something after all tests of the file, and before what was asked for earlier. */
export function atEnd(end: () => unknown): void {
  endings.push(end);
}

/** The path of `lockd` or `gateway`: a variable has it, such as `LOCKD`, or the PATH. */
export function program(name: string): string {
  return process.env[name.toUpperCase()] ?? name;
}

export function makeDirectory({ uid, gid }: User = {}): string {
  const directory = mkdtempSync(join(tmpdir(), 'lockd-node-'));
  if (uid !== undefined && gid !== undefined) {
    chownSync(directory, uid, gid);
  }
  atEnd(() => rmSync(directory, { recursive: true }));
  return directory;
}

/** Starts a program that runs until the end. Returns what it has said when it is `ready`. */
export async function start(
  [file = '', ...words]: string[],
  ready: RegExp,
  { signal = 'SIGTERM', ...user }: User & { signal?: NodeJS.Signals } = {},
): Promise<{ running: ChildProcess; said: string }> {
  const running = spawn(file, words, { ...user, stdio: ['ignore', 'pipe', 'pipe'] });
  children.add(running);
  const exit = once(running, 'exit');
  atEnd(async () => {
    running.kill(signal);
    await exit;
  });
  let said = '';
  const isReady = new Promise<void>((resolve) => {
    for (const output of [running.stdout, running.stderr]) {
      output.on('data', (data) => {
        said += data;
        if (ready.test(said)) {
          resolve();
        }
      });
    }
  });
  await Promise.race([isReady, exit]);
  assert.match(said, ready);
  return { running, said };
}
