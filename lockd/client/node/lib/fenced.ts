/** Decides whether a call of `fenced` joins an open transaction or begins its own. */

import type { Driver, TransactionOptions } from './drivers/driver.js';
import { driverOf } from './drivers/index.js';
import { connectionBelow } from './drivers/orm.js';
import { InvalidArgument } from './errors.js';
import type { Grant } from './grant.js';
import { awaiting, type Frame, framesInContext } from './nesting.js';
import { checkOptions } from './options.js';
import { Scope, scopeOf, type Work } from './scope.js';

/** Where a block runs. */
export interface Place {
  target: object;
  driver: Driver;
  /** The transaction to join, and the object that the inner work gets. */
  outer?: { scope: Scope; connection: object };
  /** Whether the block is one of `await using`. */
  isSuspended?: boolean;
}

/** Connections outside of a pool that are in a transaction of `fenced`. */
const busy = new WeakSet<object>();

let hasWarned = false;

/** Returns a promise only if the target may belong to an open transaction. Await it at once. */
export function placeOf(grant: Grant, target: object): Place | Promise<Place> {
  grant.check('rolled-back');
  const explicit = (below: object | undefined): Place => {
    const scope = scopeOf(target) ?? (below && scopeOf(below));
    return scope === undefined
      ? { target, driver: driverOf(target) }
      : { target, driver: scope.driver, outer: { scope, connection: target } };
  };
  const below = scopeOf(target) ? undefined : connectionBelow(Object(target));
  if (below instanceof Promise) {
    return below.then(explicit);
  }
  const place = explicit(below);
  const { nesting } = grant.origin;
  const frames = framesInContext().filter(
    (frame) => scopeOf(frame)?.driver.source === place.driver.source,
  );
  if (place.outer !== undefined || frames[0] === undefined || nesting === 'explicit') {
    return place;
  }
  return nesting === 'context' ? joining(place, frames[0]) : ifAwaited(place, frames);
}

export async function fenced<T>(
  grant: Grant,
  place: Place,
  work: Work<T>,
  options: TransactionOptions,
): Promise<T> {
  grant.check('rolled-back');
  const { target, driver, outer, isSuspended = false } = place;
  if (outer !== undefined) {
    checkOptions('a nested `fenced`', options, []);
    return await outer.scope.join(grant, () => work(outer.connection));
  }
  if (busy.has(driver.source)) {
    throw new InvalidArgument(
      'this connection is in the transaction of another `fenced`: pass a pool, so that each ' +
        'gets a connection of its own',
    );
  }
  if (driver.isSingle) {
    busy.add(driver.source);
  }
  try {
    return await new Scope(target, driver, work, isSuspended).run(grant, options);
  } finally {
    busy.delete(driver.source);
  }
}

async function ifAwaited(place: Place, frames: Frame[]): Promise<Place> {
  const frame = await awaiting(frames);
  if (frame !== undefined) {
    return joining(place, frame);
  }
  if (!hasWarned && place.driver.transactional && frames.some((it) => it.isRunning)) {
    hasWarned = true;
    const text =
      '`fenced` was started from inside another block that does not await it directly, so it has ' +
      "a transaction of its own. To join the outer transaction, pass the outer block's object: " +
      "`inner.fenced(db, ..)`. To say that blocks on a pool never join: `connect({ nesting: 'explicit' })`";
    process.emitWarning(text, { code: 'LOCKD_OWN_TRANSACTION' });
  }
  return place;
}

function joining(place: Place, frame: Frame): Place {
  const scope = scopeOf(frame) as Scope;
  const connection = scope.connectionFor(place.target, place.driver);
  if (connection === undefined) {
    throw new InvalidArgument(
      'the outer `fenced` block uses the same pool through another object, so this one cannot ' +
        "join its transaction: pass the outer block's object to `fenced`",
    );
  }
  return { ...place, outer: { scope, connection } };
}
