/** Recognises the objects that `fence` wraps. */

import { InvalidArgument } from '../errors.js';
import { checkFlag, checkOptions } from '../options.js';
import { mysqlModule, mysqlPool } from './mysql.js';
import { pgModule, pgPool } from './pg.js';
import { noteWrappedPool } from './retaking.js';

/** A pool of pg or mysql2, or one of these modules. */
export type Wrappable =
  | { totalCount: unknown; connect: unknown }
  | { getConnection: unknown }
  | { Client: unknown; Pool: unknown }
  | { createPool: unknown };

export interface FenceOptions {
  /**
   * Whether the pool refuses work outside of locks and `withoutLocks`: true unless set. With false,
   * all work counts as inside `withoutLocks`, so a statement that has lost its lock runs unfenced.
   */
  strict?: boolean;
}

const VIEWS: [string[], (target: never, isStrict: boolean) => unknown][] = [
  [['totalCount', 'connect'], pgPool],
  [['getConnection'], mysqlPool],
  [['Client', 'Pool'], pgModule],
  [['createPool', 'setMaxParserCache'], mysqlModule],
];

/**
 * Returns a view of a pool or driver module, in which each transaction and each autocommit
 * statement presents the tickets of its caller's locks. Use the result: `target` stays unfenced.
 *
 * The pool must connect to a gateway. A caller has the exclusive locks that `withLock`, `locked`,
 * `fenced` or `lend` has bound to its async context. Work in `withoutLocks` is not fenced, and
 * any other work gets `NoLock`.
 *
 * - Run the queries of an ORM's connection hooks in `withoutLocks`.
 * - After a loss, Sequelize, MikroORM 6 and knex's own pool keep their connections, and with them
 *   any advisory locks.
 * - An open transaction keeps a lock after its release. Only the function that took the lock can
 *   then take it again; a helper needs `owner` and `reentries`.
 * - Outside of `withoutLocks`, a subclass with `#private` fields throws, unless it extends a class
 *   of `fence(pg)`.
 *
 * Cursors and streams have the locks of their `query` call, and need a transaction under a lock.
 *
 * - Close the cursor that `client.query` returns. The original's `close` can block the connection.
 * - To stream with knex 3.3, set `db.client.driver`. Its option `connectionPool` also takes a
 *   wrapped pool, but releases a stream's connection twice.
 */
export function fence<T extends Wrappable>(target: T, options: FenceOptions = {}): T {
  checkOptions('fence', options, ['strict']);
  checkFlag('strict', options.strict);
  const found = VIEWS.find(([names]) => names.every((name) => name in Object(target)));
  if (found === undefined) {
    throw new InvalidArgument(
      '`fence` takes a pool of pg or mysql2, or one of these modules: wrap that, and give the ' +
        'result to your ORM. For Postgres.js and Redis, use `lock.fenced`',
    );
  }
  noteWrappedPool();
  return found[1](target as never, options.strict ?? true) as T;
}
