/** Compiles only if `fenced` rejects the objects that it does not support, and no others. */

import type { Cluster, Redis } from 'ioredis';
import type { Kysely } from 'kysely';
import type { Lock } from 'lockd';
import type { PoolClient } from 'pg';
import type { createCluster } from 'redis';
import type { DataSource, EntityManager } from 'typeorm';

export function narrowed<D extends object>(lock: Lock, work: () => void, generic: D): void {
  lock.fenced(generic, work);
  lock.fenced({} as object, work);
  lock.fenced({} as { query(text: string): Promise<unknown> }, work);
  lock.fenced({} as Pick<Redis, 'get' | 'set'>, work);
}

export function unsupported(lock: Lock, work: () => void): void {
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
  lock.fenced({} as Promise<PoolClient>, work);
  // @ts-expect-error
  lock.fenced('postgresql://gateway', work);
  // @ts-expect-error
  lock.fenced({ host: 'gateway' }, work);
}
