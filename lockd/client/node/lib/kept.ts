/**
 * Ends the wait for a lock that the waiter's own transaction keeps. The program has released that
 * lock, but it stays held until the commit, which waits for the waiter.
 */

import { type Acquisition, Failure, type Options } from './binding.js';
import { Deadlock } from './errors.js';
import type { Grant, Origin } from './grant.js';
import { awaitingNow, type Frame, framesInContext } from './nesting.js';

const CHECK_INTERVAL_MS = 100;

/**
 * After this many checks, a wait without a limit fails although the transaction may be another
 * request's. The owner of an `await using` transaction, for example, cannot be identified.
 */
const DOUBTFUL_CHECKS_MAX = 100;

/** The locks of an acquisition. */
export interface Wants {
  /** The number of holders that each lock admits in the wanted mode. */
  holders: ReadonlyMap<string, number>;
  /** Whether one of the locks is enough. */
  isAny: boolean;
}

export function allOf(exclusive: string[], shared: string[] = []): Wants {
  const holders = new Map(shared.map((name) => [name, Number.POSITIVE_INFINITY]));
  for (const name of exclusive) {
    holders.set(name, 1);
  }
  return { holders, isAny: false };
}

export function anyOf(exclusive: string[], shared: string[] = []): Wants {
  return { ...allOf(exclusive, shared), isAny: true };
}

export function permitOf(name: string, permits: number): Wants {
  return { holders: new Map([[name, permits]]), isAny: false };
}

/** Returns the result of `waiting`, or cancels it and throws `Deadlock`. */
export async function unlessKept<T>(
  waiting: Promise<T>,
  acquisition: Acquisition,
  { origin, wants, options }: { origin: Origin; wants: Wants; options: Options },
): Promise<T> {
  const inContext = framesInContext();
  if (inContext.length === 0 && origin.kept.size === 0) {
    return await waiting;
  }
  const mayBeOwn = (frame: Frame) => frame.isSuspended || inContext.includes(frame);
  const alarm = new Alarm(waiting);
  let doubts = 0;
  while (await alarm.rings()) {
    const name = keptAgainst(origin, wants, mayBeOwn);
    doubts = name === undefined ? 0 : doubts + 1;
    const isOwn = (frame: Frame) => awaitingNow([frame]) !== undefined;
    const isTooLong = options.wait === undefined && doubts > DOUBTFUL_CHECKS_MAX;
    if (name !== undefined && (isTooLong || keptAgainst(origin, wants, isOwn) !== undefined)) {
      acquisition.cancel();
      if ((await waiting) instanceof Failure) {
        throw new Deadlock(
          `lock ${name} was released inside a fenced transaction, which keeps it until the ` +
            'commit: take each lock once in a transaction, or commit first',
        );
      }
    }
  }
  return await waiting;
}

/** Returns a lock that the acquisition cannot get while the selected transactions are open. */
function keptAgainst(
  origin: Origin,
  wants: Wants,
  isSelected: (frame: Frame) => boolean,
): string | undefined {
  const blocked = [...wants.holders].filter(([name, holders]) => {
    const keeps = (grant: Grant) => grant.tokens.has(name) && [...grant.pins].some(isSelected);
    const kept = [...origin.kept].filter(keeps);
    return kept.length >= holders || kept.some((it) => it.wants.holders.get(name) !== holders);
  });
  return wants.isAny && blocked.length < wants.holders.size ? undefined : blocked[0]?.[0];
}

/** A timer that stops when a promise settles. `Promise.race` would leak a reaction per tick. */
class Alarm {
  #isOver = false;
  #wake = () => {};

  constructor(until: Promise<unknown>) {
    const stop = () => {
      this.#isOver = true;
      this.#wake();
    };
    until.then(stop, stop);
  }

  /** Resolves to true after one interval, or to false when the promise has settled. */
  rings(): Promise<boolean> {
    return new Promise((resolve) => {
      const timer = setTimeout(() => this.#wake(), this.#isOver ? 0 : CHECK_INTERVAL_MS);
      this.#wake = () => {
        clearTimeout(timer);
        resolve(!this.#isOver);
      };
    });
  }
}
