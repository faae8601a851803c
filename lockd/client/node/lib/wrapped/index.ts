/** Recognises the objects that `fence` wraps. */

import { InvalidArgument } from '../errors.js';
import { mysqlModule, mysqlPool } from './mysql.js';
import { pgModule, pgPool } from './pg.js';
import { noteWrappedPool } from './retaking.js';

/** A pool of pg or mysql2, or one of these modules. */
export type Wrappable =
  | { totalCount: unknown; connect: unknown }
  | { getConnection: unknown }
  | { Client: unknown; Pool: unknown }
  | { createPool: unknown };

const VIEWS: [string[], (target: never) => unknown][] = [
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
 * `fenced` or `lend` has bound to its async context. Other work is not fenced, and gets no error.
 *
 * - Run the queries of an ORM's connection hooks in `withoutLocks`.
 * - After a loss, Sequelize, MikroORM and knex's own pool keep their connections, and with them any
 *   advisory locks.
 * - An open transaction keeps a lock after its release. Only the function that took the lock can
 *   then take it again; a helper needs `owner` and `reentries`.
 * - Under a lock, a subclass with `#private` fields throws, unless it extends a class of
 *   `fence(pg)`.
 *
 * pg-cursor, pg-query-stream and pg-copy-streams have the locks of their `client.query` call, and
 * fail with the code `57P01` if the next holder ends the connection.
 *
 * - Use the cursor that `client.query` returns, because only that one reports a refused commit.
 *   Outside a transaction, the original's `read` throws, and its `close` can block the connection.
 * - `COPY TO` and a stream that you destroy end before their commit, so run them in a transaction
 *   if they write.
 * - To stream with knex 3.3, set `db.client.driver`. Its option `connectionPool` also takes a
 *   wrapped pool, but releases a stream's connection twice.
 */
export function fence<T extends Wrappable>(target: T): T {
  const found = VIEWS.find(([names]) => names.every((name) => name in Object(target)));
  if (found === undefined) {
    throw new InvalidArgument(
      '`fence` takes a pool of pg or mysql2, or one of these modules: wrap that, and give the ' +
        'result to your ORM. For Postgres.js and Redis, use `lock.fenced`',
    );
  }
  noteWrappedPool();
  return found[1](target as never) as T;
}
