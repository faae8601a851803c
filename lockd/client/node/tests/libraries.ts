/** Each supported library with a pool of two connections, writing to a guarded ledger. */

import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient } from '@prisma/client';
import { drizzle as drizzleOfMysql } from 'drizzle-orm/mysql2';
import { drizzle as drizzleOfPg } from 'drizzle-orm/node-postgres';
import { Redis } from 'ioredis';
import knex from 'knex';
import type { Database, Fenced, Lock } from 'lockd';
import mysqlOfCallbacks from 'mysql2';
import mysql from 'mysql2/promise';
import pg from 'pg';
import postgres from 'postgres';
import postgres3 from 'postgres3';
import { createClient, createClientPool } from 'redis';

export type Server = 'postgres' | 'mariadb' | 'redis';

/** Appends a writer's token to the ledger of an order. */
export type Append = (order: number, token: bigint) => Promise<unknown>;

export interface Library {
  target: Database;
  fenced<T>(lock: Lock, work: (append: Append) => Promise<T>): Promise<T>;
  appendOn(connection: unknown): Append;
  /** Appends on any connection of the pool. */
  append: Append;
  /** Puts a session ticket on any connection of the pool: the mistake that `fenced` replaces. */
  setBare(ticket: string): Promise<unknown>;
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

const mysqlPool = (port: number) => ({ ...mysqlOptions(port), connectionLimit: 2 });
const knexPool = { pool: { min: 0, max: 2 }, log: { warn() {} } };

export const LIBRARIES: Record<string, [Server, (port: number) => Promise<Library>]> = {
  pg: [
    'postgres',
    async (port) => {
      const pool = pgPool(port);
      const run = async (on: pg.Pool | pg.PoolClient, text: string) => (await on.query(text)).rows;
      return sql(pool, SET_PG, run, () => pool.end());
    },
  ],
  mysql2: [
    'mariadb',
    async (port) => {
      const pool = mysql.createPool(mysqlPool(port));
      const run = async (on: mysql.Connection, text: string) => (await on.query(text))[0];
      return sql(pool, SET_MYSQL, run, () => pool.end());
    },
  ],
  'knex on PostgreSQL': [
    'postgres',
    async (port) => {
      const database = knex({ client: 'pg', connection: postgresUrl(port), ...knexPool });
      const run = async (on: knex.Knex, text: string) => (await on.raw(text)).rows;
      return sql(database, SET_PG, run, () => database.destroy());
    },
  ],
  'knex on MariaDB': [
    'mariadb',
    async (port) => {
      const database = knex({ client: 'mysql2', connection: mysqlOptions(port), ...knexPool });
      const run = async (on: knex.Knex, text: string) => (await on.raw(text))[0];
      return sql(database, SET_MYSQL, run, () => database.destroy());
    },
  ],
  'Drizzle on PostgreSQL': [
    'postgres',
    async (port) => {
      const database = drizzleOfPg(pgPool(port));
      const run = async (on: Pick<typeof database, 'execute'>, text: string) =>
        (await on.execute(text)).rows;
      return sql(database, SET_PG, run, () => database.$client.end());
    },
  ],
  'Drizzle on MariaDB': [
    'mariadb',
    async (port) => {
      const database = drizzleOfMysql(mysqlOfCallbacks.createPool(mysqlPool(port)));
      const run = async (on: Pick<typeof database, 'execute'>, text: string) =>
        (await on.execute(text))[0];
      return sql(database, SET_MYSQL, run, () => database.$client.end());
    },
  ],
  Prisma: [
    'postgres',
    async (port) => {
      const adapter = new PrismaPg({ connectionString: postgresUrl(port), max: 2 });
      const transactionOptions = { maxWait: 60_000, timeout: 600_000 };
      const prisma = new PrismaClient({ adapter, transactionOptions });
      const run = (on: Fenced<typeof prisma>, text: string) => on.$queryRawUnsafe(text);
      const appendOn = (on: Fenced<typeof prisma>) => (order_id: number, token: bigint) =>
        on.entry.create({ data: { order_id, token } });
      return { ...sql(prisma, SET_PG, run, () => prisma.$disconnect()), ...of(prisma, appendOn) };
    },
  ],
  'Postgres.js 4': [
    'postgres',
    async (port) => {
      const pool = postgres(postgresUrl(port), { max: 2 });
      const run = (on: typeof pool | postgres.TransactionSql, text: string) => on.unsafe(text);
      return sql(pool, SET_PG, run, () => pool.end());
    },
  ],
  'Postgres.js 3': [
    'postgres',
    async (port) => {
      const pool = postgres3(postgresUrl(port), { max: 2 });
      const run = (on: typeof pool | postgres3.TransactionSql, text: string) => on.unsafe(text);
      return sql(pool, SET_PG, run, () => pool.end({ timeout: 0 }));
    },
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

const SET_PG = 'SET fence.ticket';
const SET_MYSQL = 'SET @fence_ticket';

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

function sql<D extends Database>(
  target: D,
  set: string,
  run: NoInfer<(on: D | Fenced<D>, text: string) => Promise<unknown>>,
  close: () => unknown,
): Library {
  return {
    ...of<D>(
      target,
      (on) => (order, token) =>
        run(on, `INSERT INTO ledger (order_id, token) VALUES (${order}, ${token})`),
    ),
    setBare: (ticket) => run(target, `${set} = '${ticket}'`),
    async ledger(order) {
      const select = `SELECT token FROM ledger WHERE order_id = ${order} ORDER BY position`;
      return ((await run(target, select)) as { token: string }[]).map((row) => BigInt(row.token));
    },
    close,
  };
}

function lists<D extends Database>(
  target: D,
  send: NoInfer<(on: D | Fenced<D>, words: string[]) => Promise<unknown>>,
  close: () => unknown,
): Library {
  return {
    ...of<D>(target, (on) => (order, token) => send(on, ['RPUSH', `ledger:${order}`, `${token}`])),
    setBare: (ticket) => send(target, ['FENCE', 'TICKET', ticket]),
    ledger: async (order) =>
      ((await send(target, ['LRANGE', `ledger:${order}`, '0', '-1'])) as string[]).map(BigInt),
    close,
  };
}
