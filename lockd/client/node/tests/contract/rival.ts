/** An administrator's connections to a database, which observe and disturb a program. */

import { setTimeout as sleep } from 'node:timers/promises';
import mysql from 'mysql2/promise';
import pg from 'pg';
import type { Rows, Server } from './libraries.js';

type Query = (text: string) => Promise<Rows>;

/** The counters of one rival. MariaDB's victim of a deadlock is the smaller transaction. */
const COUNTERS = 300;

let nextCounter = 0;

export class Rival {
  readonly #server: Server;
  readonly #first: number;
  readonly #query: Query;
  readonly #observe: Query;
  readonly close: () => Promise<unknown>;

  private constructor(server: Server, [own, observer]: [Opened, Opened]) {
    this.#server = server;
    this.#first = nextCounter;
    nextCounter += COUNTERS;
    this.#query = own.query;
    this.#observe = observer.query;
    this.close = () => Promise.all([own.end(), observer.end()]);
  }

  static async connect(server: Server, port: number): Promise<Rival> {
    return new Rival(server, await Promise.all([open(server, port), open(server, port)]));
  }

  /** Returns the committed rows of a program whose ids begin at `base`. */
  async rows(table: string, base: number): Promise<number[]> {
    const select = `SELECT id FROM ${table} WHERE id BETWEEN ${base} AND ${base + 999} ORDER BY id`;
    return (await this.#observe(select)).map((row) => Number(row.id) - base);
  }

  /** Makes the connection behind `victim` lose a deadlock, unless it has failed before. */
  async deadlock(victim: Query): Promise<void> {
    const count = (from: number, to = from) =>
      `UPDATE counters SET n = n + 1 WHERE id BETWEEN ${this.#first + from} AND ${this.#first + to}`;
    if (!(await victim(count(0)).catch(() => undefined))) {
      return;
    }
    await this.#query('BEGIN');
    await this.#query(count(2, this.#server === 'postgres' ? 2 : COUNTERS - 2));
    const id = await this.idOf(this.#query);
    let isDone = false;
    const rival = this.#query(count(0)).finally(() => {
      isDone = true;
      return this.#query('ROLLBACK');
    });
    // PostgreSQL looks for a cycle once, so the victim must be the last one to wait.
    const waits = `SELECT 1 FROM pg_locks WHERE pid = ${id} AND NOT granted`;
    while (this.#server === 'postgres' && !isDone && (await this.#observe(waits)).length === 0) {
      await sleep(2);
    }
    await Promise.all([victim(count(2)).catch(() => {}), rival]);
  }

  /** Returns the server's number for the connection behind `query`. */
  async idOf(query: Query): Promise<number> {
    const call = this.#server === 'postgres' ? 'pg_backend_pid()' : 'CONNECTION_ID()';
    return Number((await query(`SELECT ${call} AS id`))[0]?.id);
  }

  async disconnect(id: number): Promise<void> {
    const isPostgres = this.#server === 'postgres';
    await this.#observe(isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL ${id}`);
    const exists = isPostgres
      ? `SELECT 1 FROM pg_stat_activity WHERE pid = ${id}`
      : `SELECT 1 FROM information_schema.processlist WHERE id = ${id}`;
    while ((await this.#observe(exists)).length > 0) {
      await sleep(2);
    }
  }
}

interface Opened {
  query: Query;
  end(): Promise<unknown>;
}

async function open(server: Server, port: number): Promise<Opened> {
  const host = '127.0.0.1';
  if (server === 'mariadb') {
    const connection = await mysql.createConnection({ host, port, user: 'root', database: 'shop' });
    const query = async (text: string) => (await connection.query(text))[0] as Rows;
    await query('SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED');
    return { query, end: () => connection.end() };
  }
  const client = new pg.Client({ host, port, user: 'postgres', database: 'postgres' });
  await client.connect();
  await client.query("SET deadlock_timeout = '1h'");
  return { query: async (text) => (await client.query(text)).rows, end: () => client.end() };
}
