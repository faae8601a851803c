/** Reads the tables and the random programs of `lockd/client/contract`. */

import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import type { Result } from './interpreter.js';

const { CONTRACT = '../contract', CONTRACT_FIRST = '0', CONTRACT_PROGRAMS } = process.env;

/** Returns the lines of a file, without its comments. */
export function readLines(name: string): string[] {
  return linesOf(readFileSync(join(CONTRACT, name), 'utf8'));
}

export function readScenarios(name: string, server: string): string[][] {
  const all = table(readFileSync(join(CONTRACT, name), 'utf8'));
  return all.filter(([, servers]) => servers === 'both' || servers === server);
}

export function generate(count: number, ...flags: string[]): string[][] {
  const seeds = ['--first', CONTRACT_FIRST, '--count', CONTRACT_PROGRAMS ?? `${count}`];
  const words = [join(CONTRACT, 'programs.py'), ...seeds, ...flags];
  return table(
    execFileSync('python3', words, { encoding: 'utf8', maxBuffer: Number.POSITIVE_INFINITY }),
  );
}

/** Returns the result as text, if it is not the expected one. */
export function mismatch(
  { ending, records, rows }: Result,
  expected: string[],
): string | undefined {
  const found = [ending, records.join() || '-', rows.join() || '-'];
  const isRight = expected.every((it, at) => it === '*' || it.split('/').includes(found[at] ?? ''));
  return isRight ? undefined : found.join(' | ');
}

function table(text: string): string[][] {
  return linesOf(text).map((line) => line.split('|').map((cell) => cell.trim()));
}

function linesOf(text: string): string[] {
  return text.split('\n').filter((line) => line !== '' && !line.startsWith('#'));
}
