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
