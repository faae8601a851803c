// Sequelize: a model, a transaction.

import pg from 'pg';
import { DataTypes, Sequelize } from 'sequelize';
import { NEWER_OPTIONS, PRESENT, URL, refused } from './bed.js';

const db = new Sequelize(URL, { logging: false, pool: { max: 1 } });
const Order = db.define('order', { v: DataTypes.TEXT }, { tableName: 'orders', timestamps: false });
const write = (v) => db.transaction(async (transaction) => {
  await db.query(PRESENT, { transaction });
  const order = await Order.findByPk(1, { transaction, lock: true });
  await order.update({ v }, { transaction });
});
await write('by Sequelize');

const newer = new pg.Client({ options: NEWER_OPTIONS });
await newer.connect();
await refused('sequelize', () => write('late'), (error) => error.original.code);
await newer.end();
await db.close();
