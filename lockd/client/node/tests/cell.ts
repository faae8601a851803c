/** A cell for the tests of a file, and clients of it. */

import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { type Client, connect, type Settings } from 'lockd';
import { freePort } from './ports.js';
import { atEnd, makeDirectory, program, start } from './programs.js';

export const directory = makeDirectory();
export const cell = join(directory, 'cell');
export const config = join(cell, 'client/client.toml');

// One node takes the least CPU time. The Rust client inside the package is tested with three.
await promisify(execFile)(program('lockd'), [
  'init',
  cell,
  `--address=127.0.0.1:${await freePort()}`,
]);

/** The process of the cell. */
export const { running: nodes } = await start([program('lockd'), 'dev', '--dir', cell], /^ready$/m);

/** Connects a client that is closed after the tests. */
export async function client(settings: Settings = {}): Promise<Client> {
  const connected = await connect({ config, ttl: 60_000, ...settings });
  atEnd(() => connected.close());
  return connected;
}

/** Runs `lockd` as an operator. */
export async function operate(...words: string[]): Promise<string> {
  const command = [...words, `--config=${cell}/operator/client.toml`];
  return (await promisify(execFile)(program('lockd'), command)).stdout;
}

export async function breakLock(name: string, ...flags: string[]): Promise<void> {
  await operate('break', name, '--reason=maintenance', ...flags);
}
