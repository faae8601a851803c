// postgres (Postgres.js): pipelined queries, a transaction, a cancelled query.

import assert from 'node:assert/strict';
import postgres from 'postgres';
import { NEWER_TICKET, PRESENT, URL, refused } from './bed.js';

const sql = postgres(URL, { max: 1 });
const answers = await Promise.all([...Array(50).keys()].map((n) => sql`SELECT ${n}::int AS n`));
assert.deepEqual(answers.map(([row]) => row.n), [...Array(50).keys()]);
const write = (value) => sql.begin(async (sql) => {
  await sql.unsafe(PRESENT);
  await sql`UPDATE orders SET v = ${value} WHERE id = 1`;
});
await write('by postgres');
const sleeping = sql`SELECT pg_sleep(60)`;
setTimeout(() => sleeping.cancel(), 300);
await assert.rejects(sleeping, { code: '57014' });

const newer = postgres(URL, { max: 1, connection: { 'fence.ticket': NEWER_TICKET } });
await newer`SELECT 1`;
await refused('postgres', () => write('late'));
await newer.end();
await sql.end();
