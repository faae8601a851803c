/** The course of a SQL block: from the checkout of a connection to its return. */

import { InvalidArgument, LockdError, LockLost } from '../errors.js';
import { isRefusal } from '../refusals.js';
import { type Block, type Emitter, type TransactionOptions, type Unit, Watch } from './driver.js';
import { Gate, type Link, type Run } from './gate.js';
import { beginning } from './sql.js';

/** A connection of pg or mysql2 that is checked out for one block. */
export interface Checkout {
  connection: Emitter;
  /** Whether the application can reach the connection by another way. */
  isShared: boolean;
  link: Omit<Link, 'confirm'>;
  /** Returns replacements for the connection's methods, whose statements pass through `run`. */
  methodsOf(run: Run): object;
  /** Returns a view of the connection with those methods. */
  view(run: Run): object;
  /** Returns the connection to its pool, or closes it if it may still carry tickets. */
  release(isClean: boolean): void;
}

/** A library's call that runs a function in a transaction. */
export type Begin<T> = (
  body: (transaction: T) => Promise<unknown>,
  options?: object,
) => Promise<unknown>;

/** The work in a library's transaction. `end` makes the library's callback return or throw. */
interface Course {
  working: Promise<unknown>;
  finish(end: () => Promise<unknown>, commits: boolean): Promise<unknown>;
}

/** Runs a block on a connection, in a transaction of the ORM that `inOrm` begins, if given. */
export async function transact(
  take: () => Promise<Checkout>,
  { options, block, isMysql }: { options: TransactionOptions; block: Block; isMysql: boolean },
  inOrm?: (view: object) => Begin<Pick<Unit, 'connection' | 'settle'>>,
): Promise<unknown> {
  const begin = beginning(options, isMysql);
  const { connection, isShared, link, methodsOf, view, release } = await take();
  const watch = new Watch(connection);
  const gate = new Gate({ ...link, confirm: () => watch.check() }, block, begin);
  const restore = isShared ? reserve(connection, block, gate.run, methodsOf) : undefined;
  let isRefused = false;
  try {
    const plain = view(gate.run);
    block.alias(plain);
    if (inOrm !== undefined) {
      return await inCallback(inOrm(plain), (unit) => ({
        working: gate.perform({ ...unit, plain }),
        finish: (end) =>
          end().catch((error) => {
            throw gate.commitError instanceof LockdError ? gate.commitError : error;
          }),
      }));
    }
    const result = await gate.perform({ connection: plain, plain }, false);
    await gate.run('COMMIT', () => link.send('COMMIT'));
    return result;
  } catch (error) {
    isRefused = error instanceof LockLost || isRefusal(error, 'FN001');
    throw error;
  } finally {
    // An ORM that leaves a statement in flight has timed out, so its connection is closed.
    await (inOrm ? undefined : gate.drained());
    const rollback = gate.close() && !gate.isBusy ? link.send('ROLLBACK') : Promise.resolve();
    const isIdle = await rollback.then(() => !gate.isBusy).catch(() => false);
    // A refused holder could not clean up its session, so a pooled connection ends with it.
    const isClean = isIdle && (isShared || !isRefused);
    restore?.();
    release(isClean);
    if (isClean) {
      watch.stop();
    }
  }
}

/** Ends a transaction whose `COMMIT` or `ROLLBACK` the library sends past the gate. */
export function finishPast(gate: Gate, end: () => Promise<unknown>, commits: boolean) {
  // The library returns the work's result, which the gate must not take for that of `COMMIT`.
  const send = async () => void (await end());
  const ended = commits ? gate.run('COMMIT', send) : gate.drained().then(send);
  return ended.finally(() => gate.close());
}

/**
 * Runs the work in a library's transaction callback, and returns when both have ended.
 *
 * If the library ends the transaction first, the callback never returns. Postgres.js 3 would
 * otherwise send its `COMMIT` or `ROLLBACK` on a connection that it has given to another caller.
 */
export async function inCallback<T>(
  begin: Begin<T>,
  enter: (transaction: T, finished: Promise<unknown>) => Course,
): Promise<unknown> {
  let leave: ((working: Promise<unknown>) => void) | undefined;
  let finished: Promise<unknown>;
  const { working, finish } = await new Promise<Course>((entered, failed) => {
    const body = (transaction: T) =>
      new Promise((resolve) => {
        leave = resolve;
        entered(enter(transaction, finished));
      });
    finished = Promise.resolve(begin(body)).finally(() => {
      leave = undefined;
    });
    finished.catch(failed);
  });
  const end = (ending: Promise<unknown>) => {
    leave?.(ending);
    return finished;
  };
  try {
    const result = await working;
    return (await finish(() => end(working), true)) ?? result;
  } catch (error) {
    // If the rollback fails, the connection is closed.
    await finish(() => (leave ? end(Promise.reject(error)) : finished), false).catch(() => {});
    throw error;
  }
}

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

/**
 * Replaces the methods of a connection that the application also has, until the returned function
 * is called. Other code would otherwise write under the block's tickets, and lose its writes in the
 * block's rollback.
 */
function reserve(
  connection: object,
  block: Block,
  run: Run,
  methodsOf: (run: Run) => object,
): () => void {
  const refusal = () =>
    new InvalidArgument(
      `this connection is in the transaction of a \`fenced\` block of lock ${block.lock}: ` +
        'use the object that the block gets, or pass a pool to `fenced`, so that other code ' +
        'gets a connection of its own',
    );
  const methods = methodsOf((...values) =>
    block.isInside() ? run(...values) : Promise.reject(refusal()),
  );
  const before = Object.getOwnPropertyDescriptors(connection);
  Object.assign(connection, methods);
  return () => {
    for (const name of Object.keys(methods)) {
      Reflect.deleteProperty(connection, name);
      if (Object.hasOwn(before, name)) {
        Object.defineProperty(connection, name, before[name] as PropertyDescriptor);
      }
    }
  };
}
