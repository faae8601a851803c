/**
 * Ends the wait for a lock that the waiter's own transaction keeps. The program has released that
 * lock, but it stays held until the commit, which waits for the waiter.
 *
 * This is a heuristic, because Node.js cannot tell whose transaction it is. A wrong guess fails the
 * wait with `Deadlock`, and never grants a lock.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import { type Acquisition, Failure, type Options } from './binding.js';
import { Deadlock } from './errors.js';
import { scopesInContext } from './fenced/scope.js';
import type { Grant, Origin } from './grant.js';
import type { Wants } from './wants.js';
import { hasWrappedPool } from './wrapped/retaking.js';

const CHECK_INTERVAL_MS = 100;

/**
 * After this many checks, a wait without a limit fails although the transaction may be another
 * request's.
 */
const DOUBTFUL_CHECKS_MAX = 100;

/** Returns the result of `waiting`, or cancels it and throws `Deadlock`. */
export async function unlessKept<T>(
  waiting: Promise<T>,
  acquisition: Acquisition,
  { origin, wants, options }: { origin: Origin; wants: Wants; options: Options },
): Promise<T> {
  const mayBeKept = scopesInContext().length > 0 || origin.kept.size > 0 || hasWrappedPool();
  if (options.wait !== undefined || !mayBeKept) {
    return await waiting;
  }
  const mayBeOwn = ({ pins, keepers }: Grant) =>
    [...pins].some((it) => it.mayAwaitCaller()) ||
    [...keepers].some((it) => it.idleMs() > CHECK_INTERVAL_MS);
  const over = new AbortController();
  const stop = () => over.abort(null);
  waiting.then(stop, stop);
  let doubts = 0;
  while (await sleep(CHECK_INTERVAL_MS, true, { signal: over.signal }).catch(() => false)) {
    const name = keptAgainst(origin, wants, mayBeOwn);
    doubts = name === undefined ? 0 : doubts + 1;
    if (doubts > DOUBTFUL_CHECKS_MAX) {
      acquisition.cancel();
      if ((await waiting) instanceof Failure) {
        throw new Deadlock(
          `lock ${name} was released inside a fenced transaction, which keeps it until the ` +
            'commit: take each lock once in a transaction, commit first, or use `reentries`',
        );
      }
    }
  }
  return await waiting;
}

/** Returns a lock that the acquisition cannot get while the selected locks are kept. */
function keptAgainst(
  origin: Origin,
  wants: Wants,
  isSelected: (kept: Grant) => boolean,
): string | undefined {
  const blocked = [...wants.holders].filter(([name, holders]) => {
    // A lost lock passes on without its transaction, as at the limit `atMost`.
    const keeps = (grant: Grant) => grant.tokens.has(name) && !grant.isLost && isSelected(grant);
    const kept = [...origin.kept].filter(keeps);
    return kept.length >= holders || kept.some((it) => it.wants.holders.get(name) !== holders);
  });
  return wants.isAny && blocked.length < wants.holders.size ? undefined : blocked[0]?.[0];
}
