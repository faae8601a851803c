/** Decides whether a call of `fenced` joins an open transaction or begins its own. */

import { inBlock } from './context.js';
import type { TransactionOptions } from './drivers/driver.js';
import { driverOf } from './drivers/index.js';
import { connectionBelow } from './drivers/orm.js';
import { InvalidArgument } from './errors.js';
import type { Grant } from './grant.js';
import { awaiting, type Frame, framesInContext, warnerOfCaller } from './nesting.js';
import { checkOptions } from './options.js';
import { type Place, Scope, scopeOf, type Work } from './scope.js';

/** Connections outside of a pool that are in a transaction of `fenced`. */
const busy = new WeakSet<object>();

/** Returns a promise only if the target may belong to an open transaction. Await it at once. */
export function placeOf(grant: Grant, target: object): Place | Promise<Place> {
  grant.hasSeenWork = true;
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
  return nesting === 'context' ? joining(grant, place, frames[0]) : ifAwaited(grant, place, frames);
}

export async function fenced<T>(
  grant: Grant,
  place: Place,
  work: Work<T>,
  options: TransactionOptions,
): Promise<T> {
  grant.check('rolled-back');
  const { driver, outer } = place;
  if (outer !== undefined) {
    checkOptions('a nested `fenced`', options, []);
    return await inBlock(grant, () => outer.scope.join(grant, () => work(outer.connection)));
  }
  if (busy.has(driver.source)) {
    throw new InvalidArgument(
      `lock ${grant.name}: the connection is in the transaction of another \`fenced\` block: ` +
        "pass a pool, or pass that block's object to join its transaction",
    );
  }
  if (driver.isSingle) {
    busy.add(driver.source);
  }
  try {
    return await inBlock(grant, () => new Scope(grant.name, place, work).run(grant, options));
  } finally {
    busy.delete(driver.source);
  }
}

async function ifAwaited(grant: Grant, place: Place, frames: Frame[]): Promise<Place> {
  const warn = warnerOfCaller(grant.name);
  const frame = await awaiting(frames, (it) => scopeOf(it)?.isBusy() ?? false);
  if (frame !== undefined) {
    return joining(grant, place, frame);
  }
  const unjoined = frames.filter((it) => it.isRunning);
  if (unjoined[0] === undefined) {
    return place;
  }
  if (place.driver.kind !== 'redis') {
    warn(unjoined[0]);
  }
  return { ...place, unjoined };
}

function joining(grant: Grant, place: Place, frame: Frame): Place {
  const scope = scopeOf(frame) as Scope;
  const connection = scope.connectionFor(place.target, place.driver);
  if (connection === undefined) {
    throw new InvalidArgument(
      `lock ${grant.name}: \`fenced\` cannot join the transaction of lock ${frame.lock}, which ` +
        "uses the same pool through another object: pass the outer block's object to `fenced`",
    );
  }
  return { ...place, outer: { scope, connection } };
}
