/** Recognises a database library by the shape of its objects. */

import { InvalidArgument } from '../errors.js';
import type { Driver } from './driver.js';
import { mysql } from './mysql.js';
import { drizzle, knex, prisma } from './orm.js';
import { pg } from './pg.js';
import { postgresJs } from './postgres-js.js';
import { ioredis, nodeRedis, nodeRedisPool } from './redis.js';

/** The objects that `fenced` takes, by the members that identify each library. */
export type Database =
  | Narrowed
  | Has<'$queryRawUnsafe'>
  | Has<'raw' | 'transaction' | 'client'>
  | Has<'execute' | 'transaction'>
  | Has<'unsafe' | 'typed'>
  | Has<'totalCount' | 'connect'>
  | Has<'escapeIdentifier' | 'query'>
  | (Has<'getConnection' | 'query'> & Lacks<'activeConnections'>)
  | (Has<'beginTransaction' | 'query' | 'threadId'> & Lacks<'batch'>)
  | (Has<'call' | 'duplicate' | 'options'> & Lacks<'nodes'>)
  | Has<'totalClients' | 'execute'>
  | (Has<'isReady' | 'duplicate' | 'sendCommand'> & Lacks<'masters' | 'getMasterNode'>);

/**
 * A type that hides its library: `object`, or the application's own interface with some methods of
 * a client. TypeScript accepts a type for optional members only if it has one of them, or is empty.
 */
type Narrowed = Partial<Has<Usual>> & Lacks<Foreign>;

type Usual =
  | ('query' | 'execute' | 'connect' | 'getConnection' | 'transaction' | '$transaction' | 'raw')
  | ('select' | 'insert' | 'update' | 'begin' | '$queryRaw' | '$executeRaw')
  | ('get' | 'set' | 'del' | 'multi' | 'eval' | 'call' | 'sendCommand');

/** Members that only unsupported objects have. */
type Foreign =
  | ('then' | 'forEach') // promises and collections
  | ('selectFrom' | 'getRepository' | 'getQueryInterface' | 'txIf') // other query builders
  | ('activeConnections' | 'batch' | 'pragma' | 'startSession') // other drivers
  | ('nodes' | 'masters' | 'getMasterNode'); // Redis clusters and sentinels

type Has<Names extends string> = { [Name in Names]: unknown };
type Lacks<Names extends string> = { [Name in Names]?: never };

/** The type of the connection or transaction that `fenced` provides for a target. */
export type Fenced<D> = D extends { $transaction: unknown }
  ? Omit<D, '$connect' | '$disconnect' | '$on' | '$extends'>
  : D extends { unsafe: unknown; begin(mode: string, body: (sql: infer S) => never): unknown }
    ? S
    : D extends { transaction(body: (transaction: infer T) => never, ...rest: never[]): unknown }
      ? T
      : D extends { totalCount: number; on(event: 'connect', on: (client: never) => void): unknown }
        ? PgCheckout<D>
        : D extends { promise(): infer P }
          ? Fenced<P>
          : D extends { getConnection(): Promise<infer C> }
            ? C
            : D extends { totalClients: number; execute(work: (client: infer C) => never): unknown }
              ? C
              : D;

/** Inference sees the last overload of `pg.Pool.connect`, which takes a callback. */
type PgCheckout<D> = D extends {
  connect(callback: (error: never, client: infer C, done: never) => void): void;
}
  ? NonNullable<C>
  : never;

/** Each entry has the properties that identify a library's object, and its driver. */
const DRIVERS: [string[], (target: never) => Driver][] = [
  [['$queryRawUnsafe'], prisma],
  [['raw', 'transaction', 'client'], knex],
  [['execute', 'transaction', 'dialect'], drizzle],
  [['unsafe', 'typed'], postgresJs],
  [['totalCount', 'connect'], pg],
  [['escapeIdentifier', 'query'], pg],
  [['getConnection', 'query'], mysql],
  [['beginTransaction', 'query', 'threadId'], mysql],
  [['call', 'duplicate', 'options'], ioredis],
  [['totalClients', 'execute'], nodeRedisPool],
  [['isReady', 'duplicate', 'sendCommand'], nodeRedis],
];

export function driverOf(target: unknown): Driver {
  const object = Object(target) as Record<string, unknown>;
  if (object.isCluster === true || 'masters' in object || 'getMasterNode' in object) {
    throw new InvalidArgument('`fenced` needs a client of one gateway, not of a Redis cluster');
  }
  const found = DRIVERS.find(([names]) => names.every((name) => object[name] !== undefined));
  if (found === undefined) {
    throw new InvalidArgument(
      `\`fenced\` does not know a ${object.constructor?.name}: it takes pg, mysql2, knex, ` +
        'Postgres.js, Drizzle, Prisma, ioredis and redis; for other ORMs, wrap the pool with `fence`',
    );
  }
  return found[1](target as never);
}
