/** `fenced` for `await using`: the callback form, suspended until the block decides. */

import type { TransactionOptions } from './drivers/driver.js';
import { DefiniteError } from './errors.js';
import { fenced } from './fenced.js';
import type { Grant } from './grant.js';

/** Ends the suspended callback. An enclosing transaction throws it instead of committing. */
class RolledBack extends DefiniteError {}

let hasWarned = false;

/**
 * A fenced transaction. Disposal cannot see whether the block threw, so it rolls back unless
 * `commit` was called.
 */
export class Transaction<C> {
  /** The connection, or the ORM's transaction object. */
  readonly connection: C;

  readonly #end: (commit: boolean) => Promise<void>;
  readonly #transactional: boolean;
  #isEnded = false;

  /** @internal */
  constructor(connection: C, transactional: boolean, end: (commit: boolean) => Promise<void>) {
    this.connection = connection;
    this.#transactional = transactional;
    this.#end = end;
  }

  /** Commits, and throws `LockLost` if the lock is lost. With Redis it only checks the lock. */
  async commit(): Promise<void> {
    if (this.#isEnded) {
      throw new DefiniteError('the transaction has already ended');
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
    if (!this.#isEnded && this.#transactional && !hasWarned) {
      hasWarned = true;
      const text = 'a fenced transaction was rolled back: its block threw, or lacks `commit()`';
      process.emitWarning(text, { code: 'LOCKD_NOT_COMMITTED' });
    }
    await this.rollback();
  }
}

/** @internal */
export function begin<C>(
  grant: Grant,
  target: object,
  options: TransactionOptions,
): Promise<Transaction<C>> {
  return new Promise((begun, failed) => {
    let transactional = true;
    const suspend = (connection: object) =>
      new Promise<void>((commit, rollBack) => {
        const end = async (commits: boolean) => {
          if (commits) {
            commit();
            return await running;
          }
          rollBack(new RolledBack('a nested `fenced` block was rolled back'));
          // A rollback that fails closes the connection, which has the same effect.
          await running.catch(() => {});
        };
        begun(new Transaction(connection as C, transactional, end));
      });
    const running = fenced(grant, target, suspend, options, (it) => {
      transactional = it;
    });
    running.catch(failed);
  });
}
