/** Keeps Prisma from running one caller's operation under the locks of another. */

import { setImmediate as nextTurn } from 'node:timers/promises';
import { currentContext } from '../context.js';

/** The next turn of the event loop for each set of locks, and for marked and unmarked work. */
const turns = new Map<object | boolean, Promise<unknown>>();

/**
 * For `prisma.$extends`, beside a wrapped pool. Prisma dispatches the operations of one tick in the
 * context of the first, so this gives each set of locks a tick of its own.
 */
export const prismaLocks = {
  name: 'lockd',
  query: {
    async $allOperations<A, R>({
      args,
      query,
    }: {
      args: A;
      query(args: A): PromiseLike<R>;
    }): Promise<R> {
      const { bindings, mark } = currentContext();
      const locks = bindings.length > 0 ? bindings : mark !== undefined;
      await turns.getOrInsertComputed(locks, () => nextTurn().then(() => turns.delete(locks)));
      return await query(args);
    },
  },
};
