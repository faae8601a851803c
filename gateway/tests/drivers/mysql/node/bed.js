// Shared by these programs: the gateway's address, and the tickets of two successive holders.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

const env = process.env;
export const UPDATE = 'UPDATE orders SET v = ? WHERE id = 1';
const LOGIN = {
  host: env.MYSQL_HOST,
  port: Number(env.MYSQL_PORT),
  user: env.MYSQL_USER,
  password: env.MYSQL_PASSWORD,
  database: env.MYSQL_DATABASE,
};

export const HOLDER = { ...LOGIN, connectAttributes: { fence_ticket: env.TICKET } };
export const NEWER = { ...LOGIN, connectAttributes: { fence_ticket: env.NEWER_TICKET } };

const version = (name) => JSON.parse(readFileSync(`node_modules/${name}/package.json`)).version;

/** Runs a write that has to be refused, and prints its error for docs/clients/drivers.md. */
export async function refused(driver, write) {
  const error = await write().then(() => assert.fail('a stale write'), (error) => error);
  assert.equal(error.sqlState, 'FN001', String(error));
  const text = error.message.trim().split('\n').at(0);
  console.log(`${driver} ${version(driver)}: ${error.constructor.name}, FN001: ${text}`);
}
