// pg (node-postgres): its pool, prepared statements, a cursor, notifications, a timeout.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import Cursor from 'pg-cursor';
import pg from 'pg';
import { NEWER_OPTIONS, OPTIONS, UPDATE, refused } from './bed.js';

const pool = new pg.Pool({ max: 1, options: OPTIONS });
const client = await pool.connect();
for (const number of [1, 2, 3]) {
  const query = { name: 'next', text: 'SELECT $1::int + 1 AS next', values: [number] };
  assert.equal((await client.query(query)).rows[0].next, number + 1);
}
await client.query('BEGIN');
await client.query(UPDATE, ['by pg']);
const cursor = client.query(new Cursor('SELECT generate_series(1, 1000)'));
assert.equal((await cursor.read(10)).length, 10);
await cursor.close();
await client.query('COMMIT');
await client.query('LISTEN news');
const heard = once(client, 'notification');
await client.query("NOTIFY news, 'hello'");
assert.equal((await heard)[0].payload, 'hello');
await client.query('SET statement_timeout = 100');
await assert.rejects(client.query('SELECT pg_sleep(60)'), { code: '57014' });
client.release();

// The successor ends the idle connection, and the pool's next one is refused.
const ended = once(pool, 'error');
const newer = new pg.Client({ options: NEWER_OPTIONS });
await newer.connect();
assert.equal((await ended)[0].code, '57P01');
await refused('pg', () => pool.query(UPDATE, ['late']));
await newer.end();
await pool.end();
