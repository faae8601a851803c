/** A lock that is held, and its loss. */

import { AsyncResource } from 'node:async_hooks';
import { setMaxListeners } from 'node:events';
import { Failure, type Session } from './binding.js';
import { inBlock, onLoan } from './context.js';
import { checked, InvalidArgument, LockdError } from './errors.js';
import { type Database, type Fenced, fenced } from './fenced/index.js';
import type { TransactionOptions, Work } from './fenced/scope.js';
import { OpenTransactions, type Transaction } from './fenced/transaction.js';
import { combined, type Grant } from './grant.js';
import { unlessGenerator } from './options.js';
import { unwrapped } from './wrapped/refusing.js';
import { hasWrappedPool } from './wrapped/retaking.js';

/** A lock is held until it is released, not until the garbage collector finds it. */
const held = new Set<Lock>();

/**
 * A held lock, or several that were acquired together.
 *
 * The program can be paused right after it has checked the lock. So write through a wrapped pool,
 * a `login` or `fenced`, or compare the token where the data is. A loss interrupts no running code.
 */
export class Lock {
  /** Of several locks, the first one's. */
  readonly name: string;
  /** The fencing token: higher than that of every earlier grant. A reentry keeps it. */
  readonly token: bigint;
  /** The fencing token of each lock. */
  readonly tokens: ReadonlyMap<string, bigint>;
  /** Which permit of a semaphore this is, counted from 0. */
  readonly slot: number;

  readonly #grant: Grant;
  readonly #transactions: OpenTransactions;
  #lost: { signal: AbortSignal; abort(reason: string): void } | undefined;

  /** @internal */
  constructor(grant: Grant) {
    this.name = grant.name;
    this.token = grant.tokens.get(grant.name) as bigint;
    this.tokens = new Map(grant.tokens);
    this.slot = grant.held.slot;
    this.#grant = grant;
    this.#transactions = new OpenTransactions(grant);
    held.add(this);
  }

  /**
   * Aborts the signals of all lost locks now, and drops the references to the locks of the session
   * `closed`, which would keep its thread and its sockets. Another session's lost lock stays until
   * its release, because garbage collection would pass it on while its work may still run.
   *
   * @internal
   */
  static noticeLosses(closed?: Session): void {
    for (const lock of held) {
      const reason = lock.#grant.held.loss();
      if (reason !== null) {
        if (lock.#grant.origin.session === closed) {
          held.delete(lock);
        }
        if (lock.#lost?.signal.aborted === false) {
          lock.#lost.abort(reason);
        }
      }
    }
  }

  /**
   * What a gateway takes; of several locks, all tickets. Anyone who has it can write under the
   * lock, so it is a getter, which loggers and `JSON.stringify` leave out. Reading it makes the
   * outcome of a loss unknown, because lockd does not see the work that presents it.
   */
  get ticket(): string {
    this.#grant.expose();
    return this.#grant.held.ticket;
  }

  /**
   * Returns a database URL, or a bare user name, with this lock in front of the user. The gateway
   * fences all work on connections that log in with it, whatever their driver. The outcome of a
   * loss is then unknown, because lockd does not see that work. A shared lock has no login.
   */
  login(url: string | URL): string {
    const value: unknown = typeof url === 'string' ? url : url?.href;
    if (typeof value !== 'string') {
      throw new InvalidArgument(`\`login\` takes a URL or a user name, not ${typeof url}`);
    }
    const login = checked(this.#grant.held.login(value));
    this.#grant.expose();
    return login;
  }

  /** Keeps the ticket out of `util.inspect`, also with the options `showHidden` and `getters`. */
  [Symbol.for('nodejs.util.inspect.custom')](): object {
    const { name, token, tokens, slot } = this;
    return Object.assign(new (class Lock {})(), { name, token, tokens, slot });
  }

  /**
   * Aborts if the lock is lost before it is released. Its reason is the `LockLost`. Listeners run
   * on the event loop, so the next holder may have started before them. They have the async context
   * in which this property was first read.
   */
  get lost(): AbortSignal {
    if (this.#lost === undefined) {
      const lost = new AbortController();
      // Remove the listener limit: any number of tasks can listen for the lock's loss, and Node.js
      // would warn of a leak.
      setMaxListeners(0, lost.signal);
      // The addon's callbacks have no context, so a listener's late write could run unfenced.
      const abort = AsyncResource.bind((reason: string) => lost.abort(this.#grant.lost(reason)));
      this.#lost = { signal: lost.signal, abort };
      const reason = this.#grant.held.loss();
      if (reason === null) {
        this.#grant.held.onLoss(abort);
      } else {
        abort(reason);
      }
    }
    return this.#lost.signal;
  }

  /** Throws `LockLost` if the lock is known to be lost or released. It can be lost just after. */
  check(): void {
    this.#grant.check();
  }

  /** The number of transactions in which a wrapped pool has presented this lock, for tests. */
  get fencedTransactions(): number {
    return this.#grant.transactions;
  }

  /**
   * Binds the lock to the async context of `work`, so that wrapped pools present its ticket, and
   * refuse that work after the release. A shared queue or an event listener can lose the context.
   * `withLock` and `locked` bind the lock only until their function has returned; `await using`
   * cannot bind it.
   */
  lend<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return onLoan(this.#grant, () => unlessGenerator(work()));
  }

  /**
   * Runs `work` under the lock's tickets, with Postgres.js 4.3.0 or later, ioredis or redis. For
   * other SQL libraries, wrap the pool with `fence`, or use `login`.
   *
   * With Postgres.js, `work` gets a transaction, which commits if `work` resolves, and otherwise
   * rolls back. Do not end it yourself. With Redis, `work` gets a client of its own, which is closed
   * afterwards. Redis has no rollback, and fences only the keys that a guard rule names.
   *
   * Only work on the object that `work` gets is fenced. Throws `LockLost` if the fence refuses it.
   *
   * With the object that another block got, it joins that block and adds its tickets. A failure of
   * the inner block then rolls the whole transaction back. Inside a block of Postgres.js, the same
   * pool is refused, unless `withoutLocks` asks for a separate transaction.
   */
  fenced<D extends Database, T>(
    database: D,
    work: (connection: Fenced<D>) => T | Promise<T>,
    options?: TransactionOptions,
  ): Promise<T>;
  /** Begins a fenced transaction for `await using`. It rolls back unless you call `commit`. */
  fenced<D extends Database>(
    database: D,
    options?: TransactionOptions,
  ): Promise<Transaction<Fenced<D>>>;
  async fenced(database: object, second?: object, third?: object): Promise<unknown> {
    const hasWork = typeof second === 'function';
    if (!hasWork && third !== undefined) {
      throw new InvalidArgument('`fenced` takes the function before the options');
    }
    const options = optionsOf(hasWork ? third : second);
    return await (hasWork
      ? fenced(this.#grant, { target: database, work: second as Work, options })
      : this.#transactions.begin(database, options));
  }

  /** Replaces the metadata that others can read. Returns its version. */
  async setMetadata(metadata: string | Uint8Array): Promise<bigint> {
    const version = await this.#grant.held.setMetadata(metadata);
    if (version instanceof Failure && version.code === 'LOCK_LOST') {
      throw this.#grant.lost(version.message);
    }
    return checked(version);
  }

  /**
   * Releases the lock. Throws `LockLost` if another client may have had it meanwhile. If a fenced
   * transaction with its ticket is open, this reports no loss, and the lock is released when that
   * transaction ends, or at the limit `atMost`.
   */
  release(): Promise<void>;
  /** With `wait: false`, the confirmation is awaited only if the lock is known to be lost. */
  release(options: { wait?: boolean }): Promise<void>;
  async release(options?: { wait?: boolean }): Promise<void> {
    // Other arguments are no error, because a bound `release` may serve as a listener.
    this.#grant.waitsForRelease &&= options?.wait !== false;
    held.delete(this);
    await this.#grant.release();
  }

  /**
   * Marks this lock as a term of an election.
   *
   * @internal
   */
  asLeader(): this {
    this.#grant.isLeader = true;
    return this;
  }

  /**
   * Runs the function of `withLock`.
   *
   * @internal
   */
  async runBlock<T>(work: () => T | PromiseLike<T>): Promise<T> {
    try {
      return await inBlock(this.#grant, () => unlessGenerator(work()));
    } catch (error) {
      this.#grant.hasFailed = true;
      throw error;
    }
  }

  /**
   * Releases the lock at the end of its block. Rolls back the transactions that the block left
   * open, which would hold the lock and their connections indefinitely, and then throws.
   *
   * @internal
   */
  async endBlock(): Promise<void> {
    const leftOpen = await this.#transactions.abandon();
    if (leftOpen !== undefined) {
      leftOpen.outcome = this.#grant.outcome;
      this.#grant.hasFailed = true;
    }
    try {
      await this.release();
    } catch (error) {
      throw leftOpen ?? error;
    }
    if (leftOpen !== undefined) {
      throw leftOpen;
    }
  }

  /**
   * Adds the lock's earlier transactions to the outcome of a `LockdError` that leaves the lock's
   * block, because a handler outside of it would repeat them too.
   *
   * @internal
   */
  withOutcome(thrown: unknown): unknown {
    const error = hasWrappedPool() ? unwrapped(thrown) : thrown;
    if (error instanceof LockdError) {
      error.outcome = combined(error.outcome, this.#grant.outcomeSoFar());
    }
    return error;
  }

  /**
   * Releases the lock, and throws a loss as `release` does. If the block is already throwing,
   * JavaScript combines both errors in a `SuppressedError`.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    // Disposal does not see the block's error, which is probably the last one of this lock.
    this.withOutcome(this.#grant.told);
    await this.endBlock();
  }
}

function optionsOf(given: unknown = {}): TransactionOptions {
  if (typeof given !== 'object' || given === null) {
    throw new InvalidArgument('`fenced` takes a function, or an object with options');
  }
  return given as TransactionOptions;
}
