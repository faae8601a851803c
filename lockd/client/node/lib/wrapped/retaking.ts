/**
 * Lets a context take a lock again that it has released, and that its open transaction keeps.
 *
 * This is a heuristic: Node.js has no identity for a task, so each acquisition marks the code that
 * follows it. New tasks inherit the mark, so `awaitKeepers` holds back other connections.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { Deadlock } from '../errors.js';
import { Grant, type Keeper, type Origin } from '../grant.js';
import type { Wants } from '../wants.js';

/** Twice the number of locks that a transaction can keep. */
const MARKS_MAX = 128;

const CHECK_INTERVAL_MS = 10;
const IDLE_MS_MAX = 10_000;

/** The caller's earlier acquisitions. Missing in a program without a wrapped pool. */
let marks: AsyncLocalStorage<Wants[]> | undefined;

/** The transactions that kept each lock when it was taken again. */
const earlierKeepers = new WeakMap<Grant, Keeper[]>();

export function noteWrappedPool(): void {
  marks ??= new AsyncLocalStorage();
}

export function hasWrappedPool(): boolean {
  return marks !== undefined;
}

/**
 * Returns a new grant of a kept lock, if it is the caller's, with the limit of this acquisition.
 * Call this before any `await`.
 */
export function retake(origin: Origin, wants: Wants, atMost?: number): Grant | undefined {
  const earlier = marks?.getStore() ?? [];
  const kept = [...origin.kept].find(
    (it) => earlier.includes(it.wants) && isDeepStrictEqual(it.wants, wants),
  );
  if (kept === undefined || kept.pins.size > 0 || !kept.held.restartLimit(atMost)) {
    marks?.enterWith([wants, ...earlier].slice(0, MARKS_MAX));
    return undefined;
  }
  // The old grant stays released, so that the work which has inherited it is still refused.
  const grant = new Grant(kept.held, origin, kept.wants);
  kept.isTakenAgain = true;
  origin.kept.delete(kept);
  earlierKeepers.set(grant, [...kept.keepers]);
  for (const keeper of kept.keepers) {
    keeper.keep(grant);
  }
  return grant;
}

/** Returns whether the grant was taken again while transactions kept the lock. */
export function isRetaken(grant: Grant): boolean {
  return earlierKeepers.has(grant);
}

/** Waits until no transaction but `own` has uncommitted work from an earlier hold of the lock. */
export async function awaitKeepers(grant: Grant, own: Keeper): Promise<void> {
  for (const keeper of earlierKeepers.get(grant) ?? []) {
    while (keeper !== own && grant.keepers.has(keeper)) {
      if (keeper.idleMs() > IDLE_MS_MAX) {
        throw new Deadlock(
          `lock ${grant.name} was taken again while a transaction on another connection keeps ` +
            'it: run this statement in that transaction or in `withoutLocks`, or commit first',
        );
      }
      await sleep(CHECK_INTERVAL_MS);
    }
  }
}
