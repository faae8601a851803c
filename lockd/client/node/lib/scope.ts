/** One connection's `fenced` block, and the locks of all blocks that have joined it. */

import { isPromise } from 'node:util/types';
import {
  type Block,
  blockEnded,
  type Driver,
  type TransactionOptions,
  type Unit,
} from './drivers/driver.js';
import { overriding } from './drivers/transact.js';
import { InvalidArgument, LockdError, LockLost, type Outcome, UnknownError } from './errors.js';
import { combined, type Grant, lossBehind, ticketsOf } from './grant.js';
import { Frame, framesInContext } from './nesting.js';
import { StallLimit } from './stalls.js';

export type Work<T> = (connection: object) => T | Promise<T>;

/** Where a block runs. */
export interface Place {
  target: object;
  driver: Driver;
  /** The transaction to join, and the object that the inner work gets. */
  outer?: { scope: Scope; connection: object };
  /** The running blocks that may await this one, although it has not joined them. */
  unjoined?: Frame[];
  /** Whether the block is one of `await using`. */
  isSuspended?: boolean;
}

/** Each scope by its frame, and by the objects that its work was given. */
const scopes = new WeakMap<object, Scope>();

/** Methods that would hand the connection to others while it has tickets. */
const RESERVED: PropertyKey[] = ['release', Symbol.dispose, Symbol.asyncDispose];

export function scopeOf(object: object): Scope | undefined {
  return scopes.get(object);
}

export class Scope<T = unknown> implements Block {
  readonly lock: string;
  readonly driver: Driver;
  readonly #target: object;
  readonly #work: Work<T>;
  readonly #frame: Frame;
  readonly #limit: StallLimit | undefined;
  /** The locks of the transaction, each with the number of its blocks that are running. */
  readonly #grants = new Map<Grant, number>();
  /** Set while the work runs. */
  #open: { unit: Unit; connection: object } | undefined;
  #nested = 0;
  /** An error that prevents the commit, even if the work has caught it. */
  #doom: { error: unknown } | undefined;
  /** The combined outcome of the block's transactions that have ended. */
  #outcome: Outcome = 'rolled-back';

  constructor(lock: string, { target, driver, unjoined, isSuspended }: Place, work: Work<T>) {
    this.lock = lock;
    this.driver = driver;
    this.#target = target;
    this.#work = work;
    this.#frame = new Frame(lock, isSuspended ?? false);
    this.#limit = unjoined && new StallLimit(lock, unjoined);
    scopes.set(this.#frame, this);
  }

  async run(grant: Grant, options: TransactionOptions): Promise<T> {
    this.#count(grant, 1);
    try {
      const running = this.driver.run(options, this);
      return (await (this.#limit?.watch(running) ?? running)) as T;
    } catch (cause) {
      throw await this.#explain(cause);
    } finally {
      if (this.driver.kind === 'redis') {
        this.#record(this.#outcome);
      }
      await this.#unpin([...this.#grants.keys()]);
    }
  }

  /** Adds a lock's tickets. The outermost block commits, and a failure here rolls all back. */
  async join<R>(grant: Grant, work: () => R | Promise<R>): Promise<R> {
    const unit = this.#open?.unit;
    if (unit === undefined) {
      throw blockEnded(this.lock);
    }
    this.#nested += 1;
    this.#count(grant, 1);
    try {
      await unit.present();
      const returned = work();
      return (await (unit.settle?.(returned, false) ?? returned)) as R;
    } catch (cause) {
      const error = await this.#explain(cause);
      if (this.driver.kind !== 'redis' && unit.hasTransaction()) {
        this.#doom ??= { error };
      }
      throw error;
    } finally {
      this.#nested -= 1;
      if (this.#grants.has(grant)) {
        this.#count(grant, -1);
      }
      if (!unit.hasTransaction()) {
        await this.#unpinIdle();
      }
    }
  }

  /** Returns the object for an inner block on another wrapper of the same pool, if there is one. */
  connectionFor(target: object, driver: Driver): object | undefined {
    const open = this.#open;
    if (target === this.#target || (driver.kind === 'plain' && this.driver.kind === 'plain')) {
      return open?.connection;
    }
    return driver.kind === 'plain' && open?.unit.plain ? this.#wrap(open.unit.plain) : undefined;
  }

  /** Returns whether the work has a statement or an inner block in flight. */
  isBusy(): boolean {
    return this.#nested > 0 || (this.#open?.unit.isBusy?.() ?? false);
  }

  lockWaitMsMax(): number | undefined {
    return this.#limit?.lockWaitMsMax();
  }

  enclose<R>(part: PromiseLike<R>): Promise<R> {
    return this.#frame.enclose(() => part);
  }

  tickets(): string[] {
    return ticketsOf(this.#grants.keys());
  }

  async perform(unit: Unit): Promise<unknown> {
    this.#limit?.begin();
    const connection =
      this.driver.kind === 'builder' ? unit.connection : this.#wrap(unit.connection);
    this.alias(connection);
    this.#open = { unit, connection };
    // Each Redis command takes effect at once, so work that stops midway has had some effect.
    this.#outcome = this.driver.kind === 'redis' ? 'unknown' : this.#outcome;
    let result: unknown;
    try {
      result = await this.#frame.run(() => {
        const returned = this.#work(connection);
        return unit.settle?.(returned, true) ?? returned;
      });
    } finally {
      this.#open = undefined;
    }
    if (this.#doom !== undefined) {
      throw this.#doom.error;
    }
    if (this.#nested > 0) {
      throw new InvalidArgument(
        `lock ${this.lock}: a nested \`fenced\` block outlives the one around it: await it ` +
          'before the outer block returns',
      );
    }
    return result;
  }

  check(): void {
    if (this.#doom !== undefined) {
      throw this.#doom.error;
    }
    this.#outcome = this.driver.kind === 'redis' ? 'committed' : this.#outcome;
    this.checkLocks();
  }

  doubt(): void {
    this.#record('unknown');
  }

  async ended(outcome: Outcome): Promise<void> {
    this.#record(outcome);
    if (!(this.#doom?.error instanceof LockLost)) {
      this.#doom = undefined;
    }
    await this.#unpinIdle();
  }

  isInside(): boolean {
    return framesInContext().includes(this.#frame);
  }

  alias(connection: object): void {
    scopes.set(connection, this);
  }

  #count(grant: Grant, change: number): void {
    this.#grants.set(grant, (this.#grants.get(grant) ?? 0) + change);
    grant.pins.add(this.#frame);
  }

  #record(outcome: Outcome): void {
    this.#outcome = combined(this.#outcome, outcome);
    for (const grant of this.#grants.keys()) {
      grant.outcome = combined(grant.outcome, outcome);
    }
  }

  async #unpinIdle(): Promise<void> {
    await this.#unpin([...this.#grants.keys()].filter((it) => this.#grants.get(it) === 0));
  }

  async #unpin(grants: Grant[]): Promise<void> {
    for (const grant of grants) {
      this.#grants.delete(grant);
    }
    await Promise.all(grants.map((it) => it.unpin(this.#frame)));
  }

  checkLocks(): void {
    for (const grant of this.#grants.keys()) {
      const reason = grant.held.loss();
      if (reason !== null) {
        throw grant.lost(reason, { outcome: this.#outcome });
      }
    }
  }

  /** Returns `LockLost` for an error that the fence caused, and any other error unchanged. */
  async #explain(thrown: unknown): Promise<unknown> {
    const cause = unwrapped(thrown);
    if (cause instanceof LockdError) {
      cause.outcome = combined(cause.outcome, this.#outcome);
    }
    if (cause instanceof LockLost || cause instanceof UnknownError) {
      return cause;
    }
    const loss = await lossBehind(cause, [...this.#grants.keys()]);
    const options = { cause, outcome: this.#outcome };
    return loss?.grant.lost(loss.reason, options) ?? this.#limit?.explain(cause) ?? cause;
  }

  /**
   * Wraps a connection so that its statements throw `LockLost`, and so that it is useless after
   * the block: by then it may carry the tickets of another holder.
   */
  #wrap(connection: object): object {
    const rethrow = async (cause: unknown) => {
      const error = await this.#explain(cause);
      if (error instanceof LockLost) {
        this.#doom ??= { error };
      }
      throw error;
    };
    const wrapped = overriding(connection, {}, (call, name) => {
      if (this.#open === undefined) {
        throw blockEnded(this.lock);
      }
      if (RESERVED.includes(name)) {
        throw new InvalidArgument(
          `lock ${this.lock}: \`fenced\` releases its connection itself: remove this call of ` +
            `\`${String(name)}\``,
        );
      }
      const result = call();
      return isPromise(result) ? result.catch(rethrow) : result;
    });
    this.alias(wrapped);
    return wrapped;
  }
}

/** Returns this package's error if an ORM has wrapped it in the error of a query. */
export function unwrapped(error: unknown): unknown {
  const { query, sql, cause, driverError, original } = Object(error) as Record<string, unknown>;
  const inner = driverError ?? original ?? cause;
  return (query ?? sql) !== undefined && inner instanceof LockdError ? inner : error;
}
