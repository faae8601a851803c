// mysql2: its pool, statements that the server prepares, a transaction, rows as a stream.

import assert from 'node:assert/strict';
import mysql from 'mysql2/promise';
import { HOLDER, NEWER, UPDATE, refused } from './bed.js';

const pool = mysql.createPool({ ...HOLDER, connectionLimit: 1 });
const conn = await pool.getConnection();
for (const number of [1, 2, 3]) {
  const [rows] = await conn.execute('SELECT ? + 1 AS next', [number]);
  assert.equal(Number(rows[0].next), number + 1);
}
await conn.beginTransaction();
await conn.execute(UPDATE, ['by mysql2']);
await conn.commit();
let rows = 0;
for await (const _ of conn.connection.query('SELECT id FROM orders').stream()) rows += 1;
assert(rows >= 2);
conn.release();

const newer = await mysql.createConnection(NEWER);
await refused('mysql2', () => pool.execute(UPDATE, ['late']));
await newer.end();
await pool.end();
