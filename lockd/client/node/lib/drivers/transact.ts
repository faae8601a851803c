/** The course of a SQL block: from the checkout of a connection to its return. */

import { InvalidArgument, LockdError } from '../errors.js';
import type { Block, TransactionOptions } from './driver.js';
import { Gate, type Link, type Run } from './gate.js';
import { beginning } from './sql.js';

/** A connection of pg or mysql2 that is checked out for one block. */
export interface Checkout {
  link: Link;
  /** Returns a view of the connection whose statements pass through `run`. */
  view(run: Run): object;
  /** Returns the connection to its pool, or closes it if it may still carry tickets. */
  release(isClean: boolean): void;
}

/** A library's call that runs a function in a transaction. */
export type Begin<T> = (body: (transaction: T) => Promise<void>) => Promise<unknown>;

/** A library's transaction whose function waits for a decision. */
export interface Suspended<T> {
  transaction: T;
  /** Settles when the library has ended the transaction. */
  finished: Promise<unknown>;
  commit(): Promise<void>;
  /** Never rejects: if the rollback fails, the connection is closed. */
  rollback(error: unknown): Promise<void>;
}

/** Runs a block on a connection, in a transaction of the ORM that `inOrm` begins, if given. */
export async function transact(
  take: () => Promise<Checkout>,
  { options, block, isMysql }: { options: TransactionOptions; block: Block; isMysql: boolean },
  inOrm?: (view: object) => Begin<object>,
): Promise<void> {
  const begin = beginning(options, isMysql);
  const { link, view, release } = await take();
  const gate = new Gate(link, block, begin);
  let orm: Suspended<object> | undefined;
  try {
    const plain = view(gate.run);
    block.alias(plain);
    orm = inOrm && (await suspend(inOrm(plain)));
    await gate.perform(orm?.transaction ?? plain, { hasBegun: orm !== undefined, plain });
    await finish(gate, () => orm?.commit() ?? gate.run('COMMIT', () => link.send('COMMIT')));
  } catch (error) {
    await orm?.rollback(error);
    throw error;
  } finally {
    const rollback = gate.close() ? link.send('ROLLBACK') : Promise.resolve();
    release(await rollback.then(() => true).catch(() => false));
  }
}

/** Runs a block in a transaction whose `BEGIN` and `COMMIT` the library sends by itself. */
export async function transactInLibrary(
  gate: Gate,
  library: Pick<Suspended<object>, 'transaction' | 'commit' | 'rollback'>,
): Promise<void> {
  try {
    await gate.perform(library.transaction, { hasBegun: true });
    await gate.run('COMMIT', library.commit);
  } catch (error) {
    await library.rollback(error);
    throw error;
  } finally {
    gate.close();
  }
}

async function finish(gate: Gate, commit: () => Promise<unknown>): Promise<void> {
  try {
    await commit();
  } catch (error) {
    throw gate.commitError instanceof LockdError ? gate.commitError : error;
  }
}

/**
 * Begins a library's transaction, and returns while its function waits.
 *
 * If the library ends the transaction meanwhile, the function never returns. Postgres.js 3 would
 * otherwise send its `COMMIT` or `ROLLBACK` on a connection that it has given to another caller.
 */
export function suspend<T>(begin: Begin<T>): Promise<Suspended<T>> {
  return new Promise((begun, failed) => {
    let isFinished = false;
    const body = (transaction: T) =>
      new Promise<void>((resolve, reject) => {
        const end = async (decide: () => void) => {
          if (!isFinished) {
            decide();
          }
          await finished;
        };
        // The library may call this function before `begin` has returned.
        queueMicrotask(() =>
          begun({
            transaction,
            finished,
            commit: () => end(resolve),
            rollback: (error) => end(() => reject(error)).catch(() => {}),
          }),
        );
      });
    const finished = Promise.resolve(begin(body)).finally(() => {
      isFinished = true;
    });
    finished.catch(failed);
  });
}

/** Returns a view of `target` in which `members` replace its own. */
export function overriding<T extends object>(target: T, members: object): T {
  const view: T = new Proxy(target, {
    get(_, name) {
      if (Object.hasOwn(members, name)) {
        return Reflect.get(members, name);
      }
      const value: unknown = Reflect.get(target, name);
      if (typeof value !== 'function' || name === 'constructor') {
        return value;
      }
      return (...values: unknown[]) => {
        const result: unknown = Reflect.apply(value, target, values);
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
export function reserve(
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
