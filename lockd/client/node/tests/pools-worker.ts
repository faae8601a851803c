/** The worker for the benchmark of wrapped pools: see lockd/client/contract/benchmark.md. */

import { createInterface } from 'node:readline';
import { connect, fence, withoutLocks } from 'lockd';
import mysql from 'mysql2/promise';
import pg from 'pg';

interface Sender {
  query(text: string, values?: unknown[]): Promise<unknown>;
}

interface Pool extends Sender {
  take(): Promise<Sender & { release(): void }>;
}

const url = process.argv[2] ?? '';
const isPostgres = url.startsWith('postgres');
const placeholder = (at: number) => (isPostgres ? `$${at}` : '?');

const IDS = Array.from({ length: 1000 }, (_, at) => at + 1);
const NAMES = Array.from({ length: 5000 }, (_, at) => `'customer number ${at}'`);
const BYTES = Buffer.alloc(256 << 10, 'x');
const DOCUMENT = { items: NAMES.map((_, id) => ({ id, name: 'name', tags: ['a', 'b'] })) };
const UPDATE = `UPDATE items SET n = n + 1 WHERE id = ${placeholder(1)}`;
const PARAMETERS = `SELECT count(*) FROM items WHERE id IN (${IDS.map(placeholder).join(', ')})`;
const TEXT = `SELECT count(*) FROM items WHERE id = 1 AND name IN (${NAMES.join(', ')});`;
const ROWS = 'SELECT id, n, id a, n b, id c, n d, id e, n f, id g, name FROM items';

let updates = 0;
const update = (db: Sender) => db.query(UPDATE, [(updates++ % 10_000) + 1]);

const IN_TRANSACTION: Record<string, (db: Sender) => Promise<unknown>> = {
  statement: update,
  batch: (db) => Promise.all(Array.from({ length: 100 }, () => update(db))),
  bytes: (db) => db.query(`SELECT length(${isPostgres ? '$1::bytea' : '?'})`, [BYTES]),
  document: (db) =>
    isPostgres
      ? db.query('SELECT length($1::text)', [DOCUMENT])
      : db.query('SELECT length(?)', [JSON.stringify(DOCUMENT)]),
  parameters: (db) => db.query(PARAMETERS, IDS),
  text: (db) => db.query(TEXT),
  // Both drivers convert every value before they return the rows.
  rows: (db) => db.query(ROWS),
};

function open(isWrapped: boolean): Pool {
  if (isPostgres) {
    const plain = new pg.Pool({ connectionString: url });
    const pool = isWrapped ? fence(plain) : plain;
    return { query: (text, values) => pool.query(text, values), take: () => pool.connect() };
  }
  const plain = mysql.createPool(url);
  const pool = isWrapped ? fence(plain) : plain;
  return { query: (text, values) => pool.query(text, values), take: () => pool.getConnection() };
}

async function transaction<T>(pool: Pool, work: (db: Sender) => Promise<T>): Promise<T> {
  const db = await pool.take();
  await db.query('BEGIN');
  const result = await work(db);
  await db.query('COMMIT');
  db.release();
  return result;
}

async function timed(count: number, operation: () => Promise<unknown>): Promise<number> {
  const start = process.cpuUsage();
  for (let done = 0; done < count; done++) {
    await operation();
  }
  const { user, system } = process.cpuUsage(start);
  return (user + system) * 1000;
}

function measure(pool: Pool, workload: string, count: number): Promise<number> {
  const operation = IN_TRANSACTION[workload];
  if (operation === undefined) {
    return timed(count, () =>
      workload === 'autocommit' ? update(pool) : transaction(pool, update),
    );
  }
  return transaction(pool, async (db) => {
    await update(db);
    return await timed(count, () => operation(db));
  });
}

function under(locks: number, work: () => Promise<number>): Promise<number> {
  return locks === 0 ? work() : client.withLock(`pools/${locks}`, {}, () => under(locks - 1, work));
}

const client = await connect({ ttl: 60_000, connectTimeout: 60_000 });
const [plain, wrapped] = [open(false), open(true)];
console.log(isPostgres ? 'pg' : 'mysql2');
for await (const line of createInterface(process.stdin)) {
  const [, workload = '', side, count] = line.split(' ');
  const run = (pool: Pool) => measure(pool, workload, Number(count));
  const runWrapped = () => under(Number(side), () => run(wrapped));
  console.log(await (side === 'plain' ? run(plain) : withoutLocks(runWrapped)));
}
await client.close();
process.exit();
