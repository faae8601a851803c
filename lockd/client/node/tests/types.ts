/** Compiles only if `fenced` rejects the objects that it does not support, and no others. */

import type { PrismaClient } from '@prisma/client';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Cluster, Redis } from 'ioredis';
import type { Knex } from 'knex';
import type { Kysely } from 'kysely';
import type { Lock } from 'lockd';
import type mysql from 'mysql2/promise';
import type { Pool, PoolClient } from 'pg';
import type { Sql } from 'postgres3';
import type { createCluster } from 'redis';
import type { DataSource, EntityManager } from 'typeorm';

export function narrowed<D extends object>(lock: Lock, work: () => void, generic: D): void {
  lock.fenced(generic, work);
  lock.fenced({} as object, work);
  lock.fenced({} as Pick<Redis, 'get' | 'set'>, work);
}

export function unsupported(lock: Lock, work: () => void): void {
  // @ts-expect-error
  lock.fenced({} as Pool, work);
  // @ts-expect-error
  lock.fenced({} as PoolClient, work);
  // @ts-expect-error
  lock.fenced({} as mysql.Pool, work);
  // @ts-expect-error
  lock.fenced({} as mysql.Connection, work);
  // @ts-expect-error
  lock.fenced({} as Knex, work);
  // @ts-expect-error
  lock.fenced({} as NodePgDatabase, work);
  // @ts-expect-error
  lock.fenced({} as PrismaClient, work);
  // @ts-expect-error
  lock.fenced({} as Sql, work);
  // @ts-expect-error
  lock.fenced({} as { query(text: string): Promise<unknown> }, work);
  // @ts-expect-error
  lock.fenced({} as Kysely<object>, work);
  // @ts-expect-error
  lock.fenced({} as DataSource, work);
  // @ts-expect-error
  lock.fenced({} as EntityManager, work);
  // @ts-expect-error
  lock.fenced({} as Cluster, work);
  // @ts-expect-error
  lock.fenced({} as ReturnType<typeof createCluster>, work);
  // @ts-expect-error
  lock.fenced({} as Promise<Redis>, work);
  // @ts-expect-error
  lock.fenced('postgresql://gateway', work);
  // @ts-expect-error
  lock.fenced({ host: 'gateway' }, work);
}
