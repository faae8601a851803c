/** Wraps functions and methods in a lock. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { DefiniteError, InvalidArgument } from './errors.js';
import type { Lock } from './lock.js';
import { unlessGenerator } from './options.js';

/** Wraps a function, or decorates an async method (with either kind of decorators). */
export interface Locked<A extends unknown[]> {
  <This, B extends [...A, ...unknown[]], R>(
    work: (this: This, ...values: B) => R,
    context?: ClassMethodDecoratorContext<This>,
  ): (this: This, ...values: B) => Promise<Awaited<R>>;
  (target: object, key: string | symbol, descriptor: PropertyDescriptor): void;
}

type Method = (this: unknown, ...values: unknown[]) => unknown;
type Around = (values: unknown[], work: (lock: Lock) => unknown) => Promise<unknown>;

const current = new AsyncLocalStorage<Lock>();

/** Returns the lock of the innermost function that `client.locked` has wrapped. */
export function currentLock(): Lock {
  const lock = current.getStore();
  if (lock === undefined) {
    throw new DefiniteError(
      '`currentLock()` was called outside of a locked function: wrap it with `client.locked`',
    );
  }
  return lock;
}

/** @internal */
export function locked<A extends unknown[]>(around: Around): Locked<A> {
  const wrap = (work: Method): Method => {
    if (typeof work !== 'function') {
      throw new InvalidArgument('`locked` can wrap only a function or a method');
    }
    unlessGenerator(work.prototype);
    async function wrapper(this: unknown, ...values: unknown[]) {
      const call = async () => unlessGenerator(await work.apply(this, values));
      return await around(values, (lock) => current.run(lock, call));
    }
    return Object.defineProperty(wrapper, 'name', { value: work.name });
  };
  return ((work: Method, _key: unknown, descriptor?: PropertyDescriptor) =>
    descriptor === undefined
      ? wrap(work)
      : { ...descriptor, value: wrap(descriptor.value) }) as Locked<A>;
}
