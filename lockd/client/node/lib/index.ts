/**
 * Distributed locks, with which a database can refuse the writes of a late holder.
 *
 *     import { connect, fence } from 'lockd';
 *
 *     const client = await connect();
 *     const pool = fence(new pg.Pool()); // must connect to a lockd gateway
 *     pool.on('error', (error) => console.warn(error.message));
 *     await client.withLock('orders/42', { wait: 5000 }, () =>
 *       pool.query('UPDATE orders SET shipped = true WHERE id = 42'),
 *     );
 *
 * A wrapped pool runs a statement only in a lock's block or in `withoutLocks`, and otherwise throws
 * `NoLock`. Work in `withoutLocks`, under a shared lock or on another pool is not fenced.
 */

export type { AcquireOptions } from './acquiring.js';
export type { Code, Holder, Leader, Reason, Settings, State, Waiter, Who } from './binding.js';
export { type Client, connect, type LockOptions, type SeveralOptions } from './client.js';
export { withoutLocks } from './context.js';
export type { Election } from './election.js';
export * from './errors.js';
export type { Database, Fenced } from './fenced/index.js';
export type { TransactionOptions } from './fenced/scope.js';
export type { Transaction } from './fenced/transaction.js';
export type { Lock } from './lock.js';
export { currentLock, type Locked } from './locked.js';
export { type FenceOptions, fence, type Wrappable } from './wrapped/index.js';
export { prismaLocks } from './wrapped/prisma.js';
