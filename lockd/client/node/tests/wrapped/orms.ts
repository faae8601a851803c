/** Each driver and ORM on a wrapped pool or module, set up as in the manual. */

import { MikroORM, type SqlEntityManager } from '@mikro-orm/postgresql';
import { drizzle as drizzleOfMysql } from 'drizzle-orm/mysql2';
import { drizzle as drizzleOfPg } from 'drizzle-orm/node-postgres';
import knex from 'knex';
import { Kysely, MysqlDialect, PostgresDialect, sql } from 'kysely';
import { type fence, withoutLocks } from 'lockd';
import mysql from 'mysql2';
import mysqlOfPromises from 'mysql2/promise';
import pg from 'pg';
import { Sequelize, Transaction } from 'sequelize';
import { DataSource, type EntityManager } from 'typeorm';
import {
  erased,
  type Library,
  ofDrizzle,
  ofKnex,
  ofMysql,
  ofPg,
  ofPrisma,
  type Rows,
  type Server,
  savepointBy,
} from '../contract/libraries.js';
import { mysqlOptions, postgresUrl } from '../libraries.js';
import { lowest } from '../lowest.js';

/** `wrap` is `fence`, or does nothing for a direct run. */
interface Place {
  port: number;
  max: number;
  wrap: typeof fence;
}

type Open = (place: Place) => Library | Promise<Library>;

export const ORMS: Record<string, [Server, Open]> = {
  pg: ['postgres', (at) => erased(ofPg(pgPool(at)))],
  'pg, lowest version': ['postgres', (at) => erased(ofPg(pgPool(at, lowest.pg.Pool)))],
  mysql2: ['mariadb', (at) => erased(ofMysql(mysqlPool(at)))],
  'mysql2, lowest version': [
    'mariadb',
    (at) => erased(ofMysql(mysqlPool(at, lowest.mysql.createPool))),
  ],
  'knex with a pool': ['postgres', knexWithPool],
  'knex with a module': ['mariadb', knexWithModule],
  'Drizzle on PostgreSQL': [
    'postgres',
    (at) => ofDrizzle(drizzleOfPg(pgPool(at)), (it) => (it as pg.QueryResult).rows),
  ],
  'Drizzle on MariaDB': [
    'mariadb',
    (at) => ofDrizzle(drizzleOfMysql(mysqlPool(at)), (it) => (it as [Rows])[0]),
  ],
  'Kysely on PostgreSQL': ['postgres', (at) => kysely(new PostgresDialect({ pool: pgPool(at) }))],
  'Kysely on MariaDB': [
    'mariadb',
    (at) => kysely(new MysqlDialect({ pool: mysqlPool(at).pool as never })),
  ],
  'Sequelize on PostgreSQL': ['postgres', (at) => sequelize(at, postgresUrl(at.port), at.wrap(pg))],
  'Sequelize on MariaDB': ['mariadb', (at) => sequelize(at, mysqlUrl(at), at.wrap(mysql))],
  'TypeORM on PostgreSQL': [
    'postgres',
    (at) => typeorm(at, 'postgres', postgresUrl(at.port), at.wrap(pg)),
  ],
  'TypeORM on MariaDB': ['mariadb', (at) => typeorm(at, 'mariadb', mysqlUrl(at), at.wrap(mysql))],
  MikroORM: ['postgres', mikroOrm],
  Prisma: ['postgres', (at) => erased(ofPrisma(pgPool(at)))],
};

const mysqlUrl = ({ port }: Place) => `mysql://app@127.0.0.1:${port}/shop`;

function pgPool({ port, max, wrap }: Place, Pool = pg.Pool): pg.Pool {
  return wrap(new Pool({ connectionString: postgresUrl(port), max })).on('error', () => {});
}

function mysqlPool({ port, max, wrap }: Place, create = mysqlOfPromises.createPool) {
  return wrap(create({ ...mysqlOptions(port), connectionLimit: max }));
}

function knexWithPool(at: Place): Library {
  const connectionPool = pgPool(at);
  const orm = knex({ client: 'pg', connectionPool });
  return erased({ ...ofKnex(orm), close: () => connectionPool.end() });
}

function knexWithModule({ port, max, wrap }: Place): Library {
  const orm = knex({ client: 'mysql2', connection: mysqlOptions(port), pool: { min: 0, max } });
  orm.client.driver = wrap(mysql);
  return erased(ofKnex(orm));
}

function kysely(dialect: PostgresDialect | MysqlDialect): Library {
  const orm = new Kysely({ dialect });
  const query = async (on: typeof orm, text: string) =>
    (await sql.raw(text).execute(on)).rows as Rows;
  return library(orm, {
    transaction: (work) => orm.transaction().execute(work),
    query,
    savepoint: savepointBy(query),
    close: () => orm.destroy(),
  });
}

async function sequelize({ max }: Place, url: string, dialectModule: object): Promise<Library> {
  const isolationLevel = Transaction.ISOLATION_LEVELS.READ_COMMITTED;
  const orm = new Sequelize(url, { dialectModule, pool: { max }, logging: false });
  await withoutLocks(() => orm.authenticate());
  return library<Transaction | null>(null, {
    transaction: (work) => orm.transaction({ isolationLevel }, work),
    query: async (transaction, text) => (await orm.query(text, { transaction }))[0] as Rows,
    savepoint: (transaction, work) => orm.transaction({ transaction }, work),
    close: () => orm.close(),
  });
}

async function typeorm({ max }: Place, type: 'postgres' | 'mariadb', url: string, driver: object) {
  const orm = await withoutLocks(() =>
    new DataSource({ type, url, driver, poolSize: max }).initialize(),
  );
  return library<EntityManager>(orm.manager, {
    transaction: (work) => orm.transaction('READ COMMITTED', work),
    query: (on, text) => on.query(text),
    savepoint: (on, work) => on.transaction(work),
    close: () => orm.destroy(),
  });
}

async function mikroOrm({ port, max, wrap }: Place): Promise<Library> {
  const orm = await withoutLocks(() =>
    MikroORM.init({
      clientUrl: postgresUrl(port),
      driverOptions: new PostgresDialect({ pool: async () => pool }),
      pool: { min: 0, max },
      discovery: { warnWhenNoEntities: false },
    }),
  );
  const pool: pg.Pool = wrap(new pg.Pool(orm.em.getConnection().mapOptions({})));
  pool.on('error', () => {});
  return library<SqlEntityManager>(orm.em.fork(), {
    transaction: (work) => orm.em.fork({ disableContextResolution: true }).transactional(work),
    query: (on, text) => on.execute<Rows>(text),
    savepoint: (on, work) => on.transactional(work),
    close: () => orm.close(),
  });
}

function library<C>(pool: C, calls: Omit<Library<C>, 'pool'>): Library {
  return erased({ ...calls, pool: pool as object });
}
