/** Helpers for the views of both drivers. */

import { isOrdinaryWork } from '../context.js';
import type { Session } from './session.js';

export type Method = (...values: unknown[]) => unknown;

/** Runs a method of a view. With `isOnView`, its `this` is the view instead of the target. */
export type Around = (call: (isOnView?: boolean) => unknown, name: PropertyKey) => unknown;

/** Returns a view of `target` with these `members`. Other methods run through `around`. */
export function overriding<T extends object>(
  target: T,
  members: object,
  around: Around = (call) => call(),
): T {
  const view: T = new Proxy(target, {
    // An application may replace a method by one that calls it, for example to log statements.
    set: (_, name, value) =>
      (Object.hasOwn(members, name) && Reflect.set(members, name, value)) ||
      Reflect.set(target, name, value),
    get(_, name) {
      if (Object.hasOwn(members, name)) {
        return Reflect.get(members, name);
      }
      const value: unknown = Reflect.get(target, name);
      if (typeof value !== 'function' || name === 'constructor') {
        return value;
      }
      return function (...values: unknown[]) {
        if (new.target) {
          return Reflect.construct(value, values);
        }
        const call = (isOnView = false) => Reflect.apply(value, isOnView ? view : target, values);
        const result = around(call, name);
        return result === target ? view : result;
      };
    },
  });
  return view;
}

/** The objects that a wrapped class has constructed. Their subclasses have only seen the view. */
const constructed = new WeakSet<object>();

/** Is `Reflect.construct` for the classes of a wrapped module. */
export function construct<T extends object>(...values: Parameters<typeof Reflect.construct>): T {
  const original: T = Reflect.construct(...values);
  constructed.add(original);
  return original;
}

/**
 * Runs the methods that an application has added on the view, so that `this.query` is fenced.
 * In ordinary work they keep the object that has their private fields.
 */
export function addedMethods(original: object, isStrict: boolean, session?: Session): Around {
  // Find the driver's own class: the base class that introduces `query` or `getConnection`.
  let driver = original;
  for (let it = original; it !== null; it = Object.getPrototypeOf(it)) {
    driver = 'query' in it || 'getConnection' in it ? it : driver;
  }
  // Without a lock, the session does not see an added method's SQL, so it must assume a `BEGIN`.
  const isOrdinary = () =>
    isOrdinaryWork(isStrict) && (session?.letsPass('BEGIN', isStrict) ?? true);
  return (call, name) => call(!(name in driver) && (!isOrdinary() || constructed.has(original)));
}

/**
 * Makes one strict and one lax view for each object, since ORMs compare connections. A view stands
 * for its original, so nothing is wrapped twice.
 */
export function memoized<T extends object>(
  make: (original: T, isStrict: boolean) => T,
): (given: T, isStrict: boolean) => T {
  const [strict, lax, originals] = [new WeakMap<T, T>(), new WeakMap<T, T>(), new WeakMap<T, T>()];
  return (given, isStrict) => {
    const [original, views] = [originals.get(given) ?? given, isStrict ? strict : lax];
    const view = views.getOrInsertComputed(original, () => make(original, isStrict));
    originals.set(view, original);
    return view;
  };
}

/** Returns a copy of a module in which `members` replace its exports. */
export function moduleWith<T extends object>(module: T, members: object): T {
  const copy = Object.defineProperties({ ...module }, Object.getOwnPropertyDescriptors(members));
  return 'default' in module
    ? Object.defineProperty(copy, 'default', { value: copy, enumerable: false })
    : copy;
}
