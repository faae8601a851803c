/** The calls with which each SQL library performs the steps of the contract's programs. */

import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient } from '@prisma/client';
import type knex from 'knex';
import type mysql from 'mysql2/promise';
import type pg from 'pg';
import type postgres from 'postgres';

export type Server = 'postgres' | 'mariadb';
export type Rows = Record<string, unknown>[];

/** A library's pool. `C` is its connection or transaction. */
export interface Library<C = object> {
  pool: object;
  /** Runs `work` in a transaction, without lockd. */
  transaction(work: (connection: C) => Promise<void>): Promise<unknown>;
  query(on: C, text: string): Promise<Rows>;
  /** Starts a statement with the placeholder `?`. Only the plain drivers have it. */
  start?(on: C, text: string, values: number[]): Promise<unknown>;
  /** Runs a statement with the driver's own timeout. Only the plain drivers have it. */
  expire?(text: string, timeoutMs: number): Promise<unknown>;
  /** Releases the savepoint if `work` resolves, and otherwise rolls back to it. */
  savepoint(on: C, work: (connection: C) => Promise<void>): Promise<unknown>;
  close(): unknown;
}

const READ_COMMITTED = { isolationLevel: 'read committed' } as const;

export function ofPg(pool: pg.Pool): Library<pg.PoolClient> {
  const query = async (on: pg.PoolClient, text: string) => (await on.query(text)).rows;
  return {
    ...bySql(() => pool.connect(), query),
    pool,
    start: (on, text, values) => on.query(text.replace('?', '$$1'), values),
    async expire(text, query_timeout) {
      const db = await pool.connect();
      await db.query({ text, query_timeout } as pg.QueryConfig).finally(() => db.release());
    },
    close: () => pool.end(),
  };
}

export function ofMysql(pool: mysql.Pool): Library<mysql.PoolConnection> {
  const query = async (on: mysql.PoolConnection, text: string) => (await on.query(text))[0] as Rows;
  return {
    ...bySql(() => pool.getConnection(), query),
    pool,
    start: (on, text, values) => on.query(text, values),
    expire: (sql, timeout) => pool.query({ sql, timeout }),
    close: () => pool.end(),
  };
}

export function ofKnex(pool: knex.Knex): Library<knex.Knex.Transaction> {
  // knex settles at an own commit, while the work still runs.
  const whole = async (on: knex.Knex, work: (on: knex.Knex.Transaction) => Promise<void>) => {
    let working: Promise<void> | undefined;
    const body = (transaction: knex.Knex.Transaction) => {
      // knex calls this function even if the savepoint has failed.
      working = transaction.isCompleted() ? Promise.resolve() : work(transaction);
      return working;
    };
    await on.transaction(body, on.isTransaction ? {} : READ_COMMITTED).finally(() => working);
  };
  return {
    pool,
    transaction: (work) => whole(pool, work),
    query: (on, text) => on.raw(text).then((result) => result.rows ?? result[0]),
    savepoint: whole,
    close: () => pool.destroy(),
  };
}

interface Drizzle {
  execute(text: string): Promise<unknown>;
  transaction(work: (transaction: Drizzle) => Promise<void>, options?: never): Promise<unknown>;
}

export function ofDrizzle(
  pool: Drizzle & { $client: { end(): unknown } },
  rows: (of: unknown) => Rows,
) {
  return erased<Drizzle>({
    pool,
    transaction: (work) => pool.transaction(work),
    query: async (on, text) => rows(await on.execute(text)),
    savepoint: (on, work) => on.transaction(work),
    close: () => pool.$client.end(),
  });
}

export function ofPrisma(below: pg.Pool): Library<Pick<PrismaClient, '$queryRawUnsafe'>> {
  const adapter = new PrismaPg(below, { disposeExternalPool: true });
  const transactionOptions = { maxWait: 1_200_000, timeout: 1_200_000 };
  const pool = new PrismaClient({ adapter, transactionOptions });
  const query = (on: Pick<PrismaClient, '$queryRawUnsafe'>, text: string) =>
    on.$queryRawUnsafe<Rows>(text);
  return {
    pool,
    transaction: (work) => pool.$transaction(work),
    query,
    savepoint: savepointBy(query),
    close: () => pool.$disconnect(),
  };
}

export function ofPostgresJs(pool: postgres.Sql): Library<postgres.TransactionSql> {
  return {
    pool,
    transaction: (work) => pool.begin(work),
    query: (on, text) => on.unsafe(text),
    savepoint: (on, work) => on.savepoint(work),
    close: () => pool.end({ timeout: 0 }),
  };
}

function bySql<C extends { release(): void }>(take: () => Promise<C>, query: Library<C>['query']) {
  return {
    query,
    savepoint: savepointBy(query),
    async transaction(work: (connection: C) => Promise<void>) {
      const connection = await take();
      try {
        await query(connection, 'BEGIN');
        await work(connection);
        await query(connection, 'COMMIT');
      } catch (error) {
        await query(connection, 'ROLLBACK');
        throw error;
      } finally {
        connection.release();
      }
    },
  };
}

let lastSavepoint = 0;

export function savepointBy<C>(query: Library<C>['query']): Library<C>['savepoint'] {
  return async (on, work) => {
    const name = `s${++lastSavepoint}`;
    await query(on, `SAVEPOINT ${name}`);
    try {
      await work(on);
    } catch (error) {
      await query(on, `ROLLBACK TO SAVEPOINT ${name}`);
      throw error;
    }
    await query(on, `RELEASE SAVEPOINT ${name}`);
  };
}

/** The interpreter passes connections around without knowing their type. */
export function erased<C>(library: Library<C>): Library {
  return library as unknown as Library;
}

/** Inserts each id by a statement of its own, from one array that is overwritten after the call. */
export async function reuse(
  { library, server }: { library: Library; server: Server },
  on: object,
  table: string,
  ids: number[],
): Promise<void> {
  const [text, values, started] = [
    `INSERT INTO ${table} VALUES (?)`,
    [0],
    [] as Promise<unknown>[],
  ];
  for (const id of ids) {
    values[0] = id;
    started.push(
      library.start?.(on, text, values) ?? library.query(on, text.replace('?', `${id}`)),
    );
    // Only a connection of mysql2 always reads its parameters during the call.
    if (!library.start || server === 'postgres' || on === library.pool) {
      await started.at(-1);
    }
  }
  values[0] = 99;
  await Promise.all(started);
}
