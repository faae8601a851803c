// Shared by these programs: the ticket of a lock holder, and that of its successor.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

const env = process.env;
export const { TICKET, NEWER_TICKET } = env;
export const OPTIONS = `-c fence.ticket=${TICKET}`;
export const NEWER_OPTIONS = `-c fence.ticket=${NEWER_TICKET}`;
export const PRESENT = `SET LOCAL fence.ticket = '${TICKET}'`;
export const UPDATE = 'UPDATE orders SET v = $1 WHERE id = 1';
export const URL =
  `postgres://${env.PGUSER}:${env.PGPASSWORD}@${env.PGHOST}:${env.PGPORT}/${env.PGDATABASE}`;

const version = (name) => JSON.parse(readFileSync(`node_modules/${name}/package.json`)).version;

/** Runs a write that has to be refused, and prints its error for docs/clients/drivers.md. */
export async function refused(driver, write, code = (error) => error.code) {
  const error = await write().then(() => assert.fail('a stale write'), (error) => error);
  assert.equal(code(error), 'FN001', String(error));
  const text = error.message.trim().split('\n').at(-1);
  console.log(`${driver} ${version(driver)}: ${error.constructor.name}, FN001: ${text}`);
}
