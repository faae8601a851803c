/** Each library of `fenced` with a pool of two connections, writing to a guarded ledger. */

import { Redis } from 'ioredis';
import type { Database, Fenced, Lock } from 'lockd';
import pg from 'pg';
import postgres from 'postgres';
import { createClient, createClientPool } from 'redis';
import { lowest } from './lowest.js';

export type Server = 'postgres' | 'redis';

/** Appends a writer's token to the ledger of an order. */
export type Append = (order: number, token: bigint) => Promise<unknown>;

export interface Library {
  target: Database;
  fenced<T>(lock: Lock, work: (append: Append) => Promise<T>): Promise<T>;
  appendOn(connection: unknown): Append;
  /** Appends on any connection of the pool. */
  append: Append;
  /** Returns the tokens in the order in which they were appended. */
  ledger(order: number): Promise<bigint[]>;
  close(): unknown;
}

export const postgresUrl = (port: number) => `postgres://app@127.0.0.1:${port}/postgres`;

export const mysqlOptions = (port: number) => ({
  host: '127.0.0.1',
  port,
  user: 'app',
  database: 'shop',
  supportBigNumbers: true,
});

export function pgPool(port: number): pg.Pool {
  // pg requires a listener for the errors of idle connections.
  return new pg.Pool({ connectionString: postgresUrl(port), max: 2 }).on('error', () => {});
}

export const LIBRARIES: Record<string, [Server, (port: number) => Promise<Library>]> = {
  'Postgres.js': ['postgres', async (port) => table(postgres(postgresUrl(port), { max: 2 }))],
  'Postgres.js, lowest version': [
    'postgres',
    async (port) => table(lowest.postgres(postgresUrl(port), { max: 2 })),
  ],
  ioredis: [
    'redis',
    async (port) => {
      const shared = new Redis(port, '127.0.0.1');
      const send = (on: Redis, [name = '', ...words]: string[]) => on.call(name, ...words);
      return lists(shared, send, () => shared.disconnect());
    },
  ],
  'node-redis': [
    'redis',
    async (port) => {
      const shared = await createClient({ url: `redis://127.0.0.1:${port}` }).connect();
      const send = (on: typeof shared, words: string[]) => on.sendCommand(words);
      return lists(shared, send, () => shared.destroy());
    },
  ],
  'a pool of node-redis': [
    'redis',
    async (port) => {
      const limits = { maximum: 2, acquireTimeout: 60_000 };
      const pool = createClientPool({ url: `redis://127.0.0.1:${port}` }, limits);
      await pool.connect();
      const send = (on: { sendCommand(words: string[]): Promise<unknown> }, words: string[]) =>
        on.sendCommand(words);
      return lists(pool, send, () => pool.destroy());
    },
  ],
};

export const appendToLedger = (order: number, token: bigint) =>
  `INSERT INTO ledger (order_id, token) VALUES (${order}, ${token})`;

export const readLedger = (order: number) =>
  `SELECT token FROM ledger WHERE order_id = ${order} ORDER BY position`;

/** The signatures make the compiler check the type that `fenced` infers for each library. */
function of<D extends Database>(target: D, appendOn: (on: D | Fenced<D>) => Append) {
  return {
    target,
    fenced: <T>(lock: Lock, work: (append: Append) => Promise<T>) =>
      lock.fenced(target, (connection) => work(appendOn(connection))),
    appendOn: (connection: unknown) => appendOn(connection as Fenced<D>),
    append: appendOn(target),
  };
}

function table(pool: postgres.Sql): Library {
  return {
    ...of(pool, (on) => (order, token) => on.unsafe(appendToLedger(order, token))),
    ledger: async (order) => (await pool.unsafe(readLedger(order))).map((row) => BigInt(row.token)),
    close: () => pool.end(),
  };
}

function lists<D extends Database>(
  target: D,
  send: NoInfer<(on: D | Fenced<D>, words: string[]) => Promise<unknown>>,
  close: () => unknown,
): Library {
  return {
    ...of<D>(target, (on) => (order, token) => send(on, ['RPUSH', `ledger:${order}`, `${token}`])),
    ledger: async (order) =>
      ((await send(target, ['LRANGE', `ledger:${order}`, '0', '-1'])) as string[]).map(BigInt),
    close,
  };
}
