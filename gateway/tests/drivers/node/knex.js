// knex: a transaction with the ticket, and a query that is built.

import knex from 'knex';
import pg from 'pg';
import { NEWER_OPTIONS, PRESENT, URL, refused } from './bed.js';

const db = knex({ client: 'pg', connection: URL, pool: { min: 0, max: 1 } });
const write = (v) => db.transaction(async (transaction) => {
  await transaction.raw(PRESENT);
  await transaction('orders').where({ id: 1 }).update({ v });
});
await write('by knex');

const newer = new pg.Client({ options: NEWER_OPTIONS });
await newer.connect();
await refused('knex', () => write('late'));
await newer.end();
await db.destroy();
