// MariaDB's connector for Node.js: its pool, batches in MariaDB's own protocol, a transaction.

import assert from 'node:assert/strict';
import mariadb from 'mariadb';
import { HOLDER, NEWER, UPDATE, refused } from './bed.js';

const pool = mariadb.createPool({ ...HOLDER, connectionLimit: 1 });
const conn = await pool.getConnection();
await conn.beginTransaction();
await conn.batch('INSERT INTO orders (id, v) VALUES (?, ?)', [[2001, 'a'], [2002, 'b'], [2003, 'c']]);
await conn.execute(UPDATE, ['by mariadb']);
await conn.commit();
assert.equal((await conn.query('SELECT id FROM orders WHERE id > 2000 AND id < 2004')).length, 3);
await conn.release();

const newer = await mariadb.createConnection(NEWER);
await refused('mariadb', () => pool.execute(UPDATE, ['late']));
await newer.end();
await pool.end();
