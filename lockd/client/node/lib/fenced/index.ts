/** `fenced`: recognises a library by the shape of its object, and begins or joins a block. */

import { currentContext, inBlock } from '../context.js';
import { InvalidArgument } from '../errors.js';
import type { Grant } from '../grant.js';
import { checkOptions } from '../options.js';
import { postgresJs } from './postgres-js.js';
import { ioredis, nodeRedis, nodeRedisPool } from './redis.js';
import { type Call, type Driver, Scope, scopeOf, scopesInContext } from './scope.js';

/**
 * The objects that `fenced` takes: those of Postgres.js, ioredis and redis. For other SQL libraries,
 * wrap the pool with `fence`, or use `lock.login`.
 */
export type Database =
  | Narrowed
  | Has<'unsafe' | 'typed' | 'batch'>
  | (Has<'call' | 'duplicate' | 'options'> & Lacks<'nodes'>)
  | Has<'totalClients' | 'execute'>
  | (Has<'isReady' | 'duplicate' | 'sendCommand'> & Lacks<'masters' | 'getMasterNode'>);

/** The type of the client or transaction that `fenced` provides for a target. */
export type Fenced<D> = D extends {
  unsafe: unknown;
  begin(mode: string, body: (sql: infer S) => never): unknown;
}
  ? S
  : D extends { totalClients: number; execute(work: (client: infer C) => never): unknown }
    ? C
    : D;

/**
 * A type that hides its library: `object`, or the application's own interface with some methods of
 * a client. TypeScript accepts a type for optional members only if it has one of them, or is empty.
 */
type Narrowed = Partial<Has<Usual>> & Lacks<Foreign>;

type Usual = 'begin' | 'get' | 'set' | 'del' | 'multi' | 'eval' | 'call' | 'sendCommand';

/** Members that only unsupported objects have. */
type Foreign =
  | ('then' | 'forEach') // promises and collections
  | ('query' | 'transaction' | '$queryRaw' | 'getConnection' | 'txIf') // other SQL libraries
  | 'reserve' // Postgres.js 3
  | ('nodes' | 'masters' | 'getMasterNode'); // Redis clusters and sentinels

type Has<Names extends string> = { [Name in Names]: unknown };
type Lacks<Names extends string> = { [Name in Names]?: never };

/** Each entry has the properties that identify a library's object, and its driver. */
const DRIVERS: [string[], (target: never) => Driver][] = [
  [['unsafe', 'typed'], postgresJs],
  [['call', 'duplicate', 'options'], ioredis],
  [['totalClients', 'execute'], nodeRedisPool],
  [['isReady', 'duplicate', 'sendCommand'], nodeRedis],
];

/** @internal */
export async function fenced(grant: Grant, call: Call): Promise<unknown> {
  const driver = driverOf(call.target);
  grant.hasSeenWork = true;
  grant.check('rolled-back');
  const outer = scopeOf(call.target);
  if (outer !== undefined) {
    checkOptions('a nested `fenced`', call.options, []);
    return await inBlock(grant, () => outer.join(grant, call));
  }
  if (driver.hasRollback) {
    refuseSplit(grant, call.target);
  }
  return await inBlock(grant, () => new Scope(grant, driver, call).run());
}

/** @internal */
export function driverOf(target: object): Driver {
  const outer = scopeOf(target);
  if (outer !== undefined) {
    return outer.driver;
  }
  const object = Object(target) as Record<string, unknown>;
  if (['nodes', 'masters', 'getMasterNode'].some((name) => name in object)) {
    throw new InvalidArgument('`fenced` needs a client of one gateway, not of a Redis cluster');
  }
  const found = DRIVERS.find(([names]) => names.every((name) => object[name] !== undefined));
  if (found === undefined) {
    throw new InvalidArgument(
      '`fenced` takes only Postgres.js, ioredis and redis: for another SQL library, wrap the pool ' +
        "with `fence(pool)` and use the library's own transaction inside `withLock`, or connect " +
        'with `lock.login(url)`',
    );
  }
  return found[1](target as never);
}

/** A second transaction would commit by itself, or wait for the outer block's rows or connection. */
function refuseSplit(grant: Grant, target: object): void {
  const { mark } = currentContext();
  const outer = scopesInContext().find((it) => it.target === target && it.mark === mark);
  if (outer !== undefined) {
    throw new InvalidArgument(
      `lock ${grant.name}: \`fenced\` got the pool inside the \`fenced\` block of lock ` +
        `${outer.lock}: pass the outer block's object to join its transaction, or call \`fenced\` ` +
        'in `withoutLocks` for a transaction of its own (in a shared queue, wrap each job in ' +
        '`AsyncResource.bind`)',
    );
  }
}
