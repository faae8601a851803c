/** Binds locks to the async context, from which wrapped pools read them. */

import { AsyncLocalStorage } from 'node:async_hooks';
import type { Grant } from './grant.js';

/** The store is a function, because a logged promise or socket would otherwise show the tickets. */
const context = new AsyncLocalStorage<(() => readonly Grant[]) | undefined>();

/**
 * Runs `work`, and everything that it starts, without the caller's locks. Use it to record a
 * failure after a loss, and to start background work that outlives a lock.
 */
export function withoutLocks<T>(work: () => T | PromiseLike<T>): Promise<T> {
  return context.run(undefined, async () => await work());
}

/**
 * Runs `work` under one more lock. The result is awaited in the same context, because the query
 * builders of ORMs run only then.
 *
 * @internal
 */
export function underLock<T>(grant: Grant, work: () => T | PromiseLike<T>): Promise<T> {
  // One released lock refuses the work. A job that schedules itself would collect them for ever.
  const released = boundLocks().find((it) => it.isReleased);
  const others = boundLocks().filter((it) => it !== grant && (!it.isReleased || it === released));
  const locks = grant.isShared ? others : [...others, grant];
  return context.run(
    () => locks,
    async () => await work(),
  );
}

/** @internal */
export function boundLocks(): readonly Grant[] {
  return context.getStore()?.() ?? [];
}

/**
 * Calls a driver without locks, so that its sockets and queues inherit none. Callbacks get the
 * caller's locks, although a full pool calls them in the context of another caller.
 *
 * @internal
 */
export function callDriver<T>(method: (...values: unknown[]) => T, values: unknown[]): T {
  const bound = values.map(withCallersLocks);
  return context.run(undefined, () => method(...bound));
}

/**
 * Binds a function to the caller's locks, and returns any other value unchanged.
 *
 * @internal
 */
export function withCallersLocks(callback: unknown): unknown {
  const locks = context.getStore();
  return typeof callback !== 'function'
    ? callback
    : function (this: unknown, ...results: unknown[]) {
        return context.run(locks, () => callback.apply(this, results));
      };
}
