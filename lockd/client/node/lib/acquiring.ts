/** How locks are acquired. */

import { inspect } from 'node:util';
import { type Acquisition, Held, type Options } from './binding.js';
import { cancelling } from './cancelling.js';
import { checked, InvalidArgument } from './errors.js';
import { Grant, type Origin } from './grant.js';
import { unlessKept } from './kept.js';
import { Lock } from './lock.js';
import { checkCount, checkFlag, checkOptions } from './options.js';
import type { Wants } from './wants.js';
import { retake } from './wrapped/retaking.js';

export interface AcquireOptions extends Options {
  /** Gives the wait up, and with it the place in the queue. Unlike `wait`, it is a strict limit. */
  signal?: AbortSignal;
  /** Whether the release waits for the cell's confirmation: true unless set. */
  waitForRelease?: boolean;
}

const OPTIONS = [
  'wait',
  'metadata',
  'owner',
  'reentries',
  'barging',
  'atMost',
  'delayAfterExpiry',
  'signal',
  'waitForRelease',
];

/** Checks the options of `call`, which takes `more` beside the common ones. */
export function checkAcquire(call: string, options: AcquireOptions, ...more: string[]): void {
  checkOptions(call, options, [...OPTIONS, ...more]);
  checkFlag('waitForRelease', options.waitForRelease);
  if (options.reentries !== undefined) {
    checkCount('reentries', options.reentries);
    if (options.owner === undefined) {
      throw new InvalidArgument('`reentries` has no effect without `owner`: name the owner');
    }
  }
  checkLimit(options);
  if (options.signal !== undefined && typeof options.signal?.throwIfAborted !== 'function') {
    throw new InvalidArgument('`signal` must be an AbortSignal');
  }
}

function checkLimit({ atMost, delayAfterExpiry }: Options): void {
  if (atMost === undefined) {
    return;
  }
  if (typeof atMost !== 'number' || !(atMost > 0)) {
    throw new InvalidArgument(
      `\`atMost\` must be a number of milliseconds greater than zero, not ${inspect(atMost)}: ` +
        'omit it to hold the lock without a limit',
    );
  }
  if (delayAfterExpiry) {
    throw new InvalidArgument(
      '`atMost` and `delayAfterExpiry` do not go together: the limit ends with a release, which ' +
        'skips the delay, so remove one of them',
    );
  }
}

export async function acquire(
  origin: Origin,
  acquisition: Acquisition,
  wants: Wants,
  options: AcquireOptions,
): Promise<Lock> {
  const { signal } = options;
  const mayRetake = !signal?.aborted && options.owner === undefined;
  const again = mayRetake ? retake(origin, wants, options.atMost) : undefined;
  if (again !== undefined) {
    return new Lock(again);
  }
  const waiting = cancelling(signal, acquisition, () => acquisition.acquire(options));
  const outcome = await unlessKept(waiting, acquisition, { origin, wants, options });
  if (signal?.aborted) {
    // The lock may have been granted just as the signal aborted the wait.
    if (outcome instanceof Held) {
      await outcome.release();
    }
    throw signal.reason;
  }
  const grant = new Grant(checked(outcome), origin, wants);
  grant.waitsForRelease = options.waitForRelease ?? true;
  return new Lock(grant);
}
