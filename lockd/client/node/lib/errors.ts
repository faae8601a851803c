/** What can go wrong: a class for each kind of error, and some for what programs look for. */

import { type Code, Failure, type Reason } from './binding.js';

/**
 * What became of the fenced work.
 *
 * - `rolled-back`: no fenced work was committed, so it can be repeated. Unfenced writes may remain.
 * - `committed`: a transaction under the lock has committed, but it may have been only a read.
 *   Check the data before you repeat or drop the work.
 * - `unknown`: a transaction may have committed, so read the data first.
 */
export type Outcome = 'rolled-back' | 'committed' | 'unknown';

/** Any error of this package: a `DefiniteError`, a `RetryError` or an `UnknownError`. */
export abstract class LockdError extends Error {
  abstract readonly code: Code;
  outcome: Outcome = 'rolled-back';

  override get name(): string {
    return this.constructor.name;
  }
}

/**
 * The call failed, and would fail again until something changes, such as the lock's holder. Earlier
 * work may have committed: see `outcome`.
 */
export class DefiniteError extends LockdError {
  readonly code: Code = 'DEFINITE';
}

/** The call had no effect, and may be retried. Earlier work may have committed: see `outcome`. */
export class RetryError extends LockdError {
  readonly code = 'RETRY';
}

/** The call may or may not have taken effect. */
export class UnknownError extends LockdError {
  readonly code = 'UNKNOWN';
  override outcome: Outcome = 'unknown';
}

/** An argument that is not allowed, such as the name of a lock. */
export class InvalidArgument extends DefiniteError {
  override readonly code = 'INVALID_ARGUMENT';
}

/** The lock is taken. */
export class NotAvailable extends DefiniteError {
  override readonly code: Code = 'NOT_AVAILABLE';
}

/** The lock did not become free in time. */
export class TimedOut extends NotAvailable {
  override readonly code = 'TIMED_OUT';
}

/** The wait would never have ended: its owners wait for each other. */
export class Deadlock extends DefiniteError {
  override readonly code = 'DEADLOCK';
}

/** The lock must not be relied on any more. */
export class LockLost extends DefiniteError {
  override readonly code = 'LOCK_LOST';
  reason: Reason = 'released';
}

/**
 * A wrapped pool has refused a statement that is neither in a lock's block nor in `withoutLocks`.
 * The outcome is unknown, because lockd cannot tell which job the statement belongs to.
 */
export class NoLock extends DefiniteError {
  override readonly code = 'NO_LOCK';
  override outcome: Outcome = 'unknown';
}

/** The connection leads directly to the database, where nothing would be fenced. */
export class NoGateway extends DefiniteError {
  override readonly code = 'NO_GATEWAY';
}

const CLASSES: Record<Code, new (message: string) => LockdError> = {
  DEADLOCK: Deadlock,
  DEFINITE: DefiniteError,
  INVALID_ARGUMENT: InvalidArgument,
  LOCK_LOST: LockLost,
  NO_GATEWAY: NoGateway,
  NO_LOCK: NoLock,
  NOT_AVAILABLE: NotAvailable,
  RETRY: RetryError,
  TIMED_OUT: TimedOut,
  UNKNOWN: UnknownError,
};

/** Returns what the Rust client did, or throws what went wrong there. */
export function checked<T>(outcome: T | Failure): T {
  if (outcome instanceof Failure) {
    throw new CLASSES[outcome.code](outcome.message);
  }
  return outcome;
}
