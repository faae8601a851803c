/** `fenced` for `await using`: the callback form, suspended until the block decides. */

import { DefiniteError, InvalidArgument } from '../errors.js';
import type { Grant } from '../grant.js';
import { driverOf, fenced } from './index.js';
import type { TransactionOptions } from './scope.js';

/** Ends the suspended callback. An enclosing transaction throws it instead of committing. */
class RolledBack extends DefiniteError {}

let hasWarned = false;

/**
 * A fenced transaction. Disposal cannot see whether the block threw, so it rolls back unless
 * `commit` was called.
 */
export class Transaction<C> {
  /** The transaction's `sql`, or the block's own Redis client. */
  readonly connection: C;

  readonly #entry: Entry;
  readonly #end: (commit: boolean) => Promise<void>;
  #isEnded = false;

  /** @internal */
  constructor(connection: C, entry: Entry, end: (commit: boolean) => Promise<void>) {
    this.connection = connection;
    this.#entry = entry;
    this.#end = end;
  }

  /**
   * Commits. Throws `LockLost` if the lock is known to be lost, or the fence refuses the work. With
   * Redis it only checks the lock.
   */
  async commit(): Promise<void> {
    if (this.#isEnded) {
      throw new DefiniteError(
        `lock ${this.#entry.lock}: the transaction has already ended: begin another with ` +
          '`fenced`',
      );
    }
    this.#isEnded = true;
    await this.#end(true);
  }

  /** Rolls back, unless the transaction has already ended. */
  async rollback(): Promise<void> {
    if (!this.#isEnded) {
      this.#isEnded = true;
      await this.#end(false);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.#isEnded && this.#entry.transactional && !hasWarned) {
      hasWarned = true;
      const text =
        `lock ${this.#entry.lock}: a fenced transaction was rolled back, because its block ` +
        'threw or did not commit: end the block with `await transaction.commit()`';
      process.emitWarning(text, { code: 'LOCKD_NOT_COMMITTED' });
    }
    await this.rollback();
  }
}

/**
 * The transactions that one lock has begun without a callback and that the program has not ended.
 * An enclosing transaction that the lock has only joined belongs to the lock that began it.
 *
 * @internal
 */
export class OpenTransactions {
  readonly #grant: Grant;
  readonly #open = new Set<Entry>();

  constructor(grant: Grant) {
    this.#grant = grant;
  }

  begin<C>(target: object, options: TransactionOptions): Promise<Transaction<C>> {
    const entry: Entry = { lock: this.#grant.name, transactional: driverOf(target).hasRollback };
    this.#open.add(entry);
    return new Promise((begun, failed) => {
      const suspend = (connection: object) =>
        new Promise<void>((commit, rollBack) => {
          if (!this.#open.has(entry)) {
            throw this.#leftOpen(entry);
          }
          const end = async (commits: boolean) => {
            this.#open.delete(entry);
            if (commits) {
              commit();
              await running;
              return;
            }
            rollBack(
              new RolledBack(
                `lock ${entry.lock}: its nested \`fenced\` block was rolled back, and with it ` +
                  'the whole transaction: call `commit()` in the nested block too',
              ),
            );
            // Ignore a failed rollback: it closes the connection, which also discards the
            // transaction.
            await running.catch(() => {});
          };
          const transaction = new Transaction(connection as C, entry, end);
          entry.transaction = transaction;
          begun(transaction);
        });
      const running = fenced(this.#grant, { target, work: suspend, options, isSuspended: true });
      running.catch((error) => {
        this.#open.delete(entry);
        failed(error);
      });
    });
  }

  /**
   * Rolls all back, innermost first, and returns the error to report if any was open. A transaction
   * that still waits for its connection rolls back later, as the caller may occupy the pool.
   */
  async abandon(): Promise<InvalidArgument | undefined> {
    const entries = [...this.#open].reverse();
    this.#open.clear();
    for (const { transaction } of entries) {
      await transaction?.rollback();
    }
    const reported = entries.find((entry) => entry.transactional) ?? entries[0];
    return reported && this.#leftOpen(reported);
  }

  #leftOpen({ transactional }: Entry): InvalidArgument {
    const outcome = transactional
      ? 'was rolled back'
      : 'was closed (Redis has no rollback, so its commands have taken effect)';
    return new InvalidArgument(
      `lock ${this.#grant.name}: a \`fenced\` transaction was still open at the end of the ` +
        `lock's block, and ${outcome}: use \`await lock.fenced(database, work)\`, or ` +
        'declare the transaction with `await using` and call `commit()`',
    );
  }
}

interface Entry {
  lock: string;
  transactional: boolean;
  /** Missing until the transaction has begun. */
  transaction?: Transaction<unknown>;
}
