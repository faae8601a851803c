/** One connection's `fenced` block, and the locks of all blocks that have joined it. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { currentContext } from '../context.js';
import {
  DefiniteError,
  InvalidArgument,
  LockdError,
  LockLost,
  type Outcome,
  UnknownError,
} from '../errors.js';
import { combined, type Grant, lossBehind, type Pin, ticketsOf } from '../grant.js';

/** Options of a transaction of Postgres.js. */
export interface TransactionOptions {
  isolationLevel?: string;
}

export type Work = (connection: object) => unknown;

/** The arguments of one call of `fenced`. */
export interface Call {
  target: object;
  work: Work;
  options: TransactionOptions;
  /** Whether the block is one of `await using`, whose code runs outside of `work`. */
  isSuspended?: boolean;
}

/** A library's part of a block. */
export interface Driver {
  hasRollback: boolean;
  /** Takes a connection, calls `scope.perform`, and ends the block. Leaves no ticket behind. */
  run(scope: Scope, options: TransactionOptions): Promise<unknown>;
}

/** A connection that serves one block. */
interface Unit {
  /** The object that the application runs its statements on. */
  connection: object;
  /** Presents the scope's tickets after a lock has joined. */
  present(): Promise<void>;
  /** Gives the work's return value the meaning that it has for the library. */
  settle?(returned: unknown): unknown;
}

/** Each scope by the objects that its work was given. */
const scopes = new WeakMap<object, Scope>();

const context = new AsyncLocalStorage<Scope[]>();

export function scopeOf(object: object): Scope | undefined {
  return scopes.get(object);
}

/** Returns the running blocks in whose async context the caller is. */
export function scopesInContext(): Scope[] {
  return context.getStore()?.filter((it) => it.isRunning) ?? [];
}

export class Scope implements Pin {
  /** The name of the outermost block's lock, for messages. */
  readonly lock: string;
  readonly driver: Driver;
  /** The call of `withoutLocks` around the block. A further call separates work from the block. */
  readonly mark = currentContext().mark;
  /** The driver sets this to `unknown` before any work can take effect. */
  outcome: Outcome = 'rolled-back';

  readonly #call: Call;
  readonly #grants = new Set<Grant>();
  /** Set while the work runs. */
  #unit: Unit | undefined;
  #nested = 0;
  /** An inner block's error, which prevents the commit even if the work has caught it. */
  #doom: { error: unknown } | undefined;

  constructor(grant: Grant, driver: Driver, call: Call) {
    this.lock = grant.name;
    this.driver = driver;
    this.#call = call;
    this.#keep(grant);
  }

  get target(): object {
    return this.#call.target;
  }

  get isRunning(): boolean {
    return this.#unit !== undefined;
  }

  /** Runs the outermost block, and then releases the locks that only it has kept. */
  async run(): Promise<unknown> {
    try {
      const result = await this.driver.run(this, this.#call.options);
      this.outcome = 'committed';
      return result;
    } catch (cause) {
      throw await this.#explain(cause);
    } finally {
      for (const grant of this.#grants) {
        grant.outcome = combined(grant.outcome, this.outcome);
      }
      await Promise.all([...this.#grants].map((it) => it.unpin(this)));
    }
  }

  /** Runs an inner block with one more lock, which stays held until the outermost block ends. */
  async join(grant: Grant, { target, work }: Call): Promise<unknown> {
    const unit = this.#unit;
    if (unit === undefined) {
      throw new DefiniteError(
        `lock ${grant.name}: the \`fenced\` block of lock ${this.lock} has ended, so no block ` +
          'can join it: await the inner block inside the outer one',
      );
    }
    this.#nested += 1;
    this.#keep(grant);
    try {
      await unit.present();
      return await settled(unit, work(target));
    } catch (cause) {
      const error = await this.#explain(cause);
      if (this.driver.hasRollback) {
        this.#doom ??= { error };
      }
      throw error;
    } finally {
      this.#nested -= 1;
    }
  }

  /** Runs the outermost block's work, and returns its result. Throws if it must not commit. */
  async perform(unit: Unit): Promise<unknown> {
    this.alias(unit.connection);
    this.#unit = unit;
    const work = async () => await settled(unit, this.#call.work(unit.connection));
    const result = await context.run([this, ...scopesInContext()], work).finally(() => {
      this.#unit = undefined;
    });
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

  /** Lets an inner block join by this object, which belongs to the same connection. */
  alias(connection: object): void {
    scopes.set(connection, this);
  }

  tickets(): string[] {
    return ticketsOf(this.#grants);
  }

  /** Throws if a lock is known to be lost. */
  checkLocks(): void {
    for (const grant of this.#grants) {
      const reason = grant.held.loss();
      if (reason !== null) {
        throw grant.lost(reason, { outcome: this.outcome });
      }
    }
  }

  mayAwaitCaller(): boolean {
    return this.#call.isSuspended === true || scopesInContext().includes(this);
  }

  #keep(grant: Grant): void {
    this.#grants.add(grant);
    grant.pins.add(this);
  }

  /** Returns `LockLost` for an error that the fence caused, and any other error unchanged. */
  async #explain(cause: unknown): Promise<unknown> {
    if (cause instanceof LockdError) {
      cause.outcome = combined(cause.outcome, this.outcome);
    }
    if (cause instanceof LockLost || cause instanceof UnknownError) {
      return cause;
    }
    const loss = await lossBehind(cause, [...this.#grants]);
    return loss?.grant.lost(loss.reason, { cause, outcome: this.outcome }) ?? cause;
  }
}

function settled(unit: Unit, returned: unknown): unknown {
  return unit.settle?.(returned) ?? returned;
}
