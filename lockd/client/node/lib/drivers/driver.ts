/** The interface between `fenced` and a database library. No library is imported here. */

import { DefiniteError, NoGateway, type Outcome } from '../errors.js';

/** Options of a transaction. knex, Drizzle and Prisma get them unchanged, and accept more. */
export interface TransactionOptions {
  isolationLevel?: string;
  [option: string]: unknown;
}

export interface Driver {
  /**
   * The methods of a `plain` or `redis` connection return promises, which can be wrapped, and those
   * of a `builder` return lazy queries. With `redis`, each command takes effect at once.
   */
  kind: 'plain' | 'builder' | 'redis';
  /** The pool or connection behind the target: the same object for all of its wrappers. */
  source: object;
  /** Whether `source` is one connection, and not a pool. */
  isSingle?: boolean;
  /** Performs the block and commits, or rolls back if it fails. Leaves no ticket behind. */
  run(options: TransactionOptions, block: Block): Promise<unknown>;
}

/** The outermost `fenced` block of a connection, as its driver sees it. */
export interface Block {
  /** The name of the block's lock, for messages. */
  readonly lock: string;
  tickets(): string[];
  /** Throws if a lock is lost. */
  checkLocks(): void;
  /** Runs the application's work, and returns its result. */
  perform(unit: Unit): Promise<unknown>;
  /** Throws if the transaction must not be committed. */
  check(): void;
  /** Records that the work may have committed. */
  doubt(): void;
  /** Records the end of a transaction, and gives up the locks that only it has kept. */
  ended(outcome: Outcome): Promise<void>;
  /** Whether the running code was started by the work. */
  isInside(): boolean;
  /** Marks a promise as part of the work, so that an inner `fenced` that it awaits can join. */
  enclose<T>(part: PromiseLike<T>): Promise<T>;
  /** Returns how long the transaction may wait for a row lock, if that needs a limit. */
  lockWaitMsMax(): number | undefined;
  /** Lets an inner `fenced` join by this object, which belongs to the same transaction. */
  alias(connection: object): void;
}

/** A connection that serves one block. */
export interface Unit {
  /** The object that the application runs its statements on. */
  connection: object;
  /** The connection of pg or mysql2 below an ORM's `connection`. */
  plain?: object | undefined;
  /** Gives the work's return value the meaning that it has for the library. */
  settle?(returned: unknown, isOutermost: boolean): unknown;
  /** Presents the block's tickets after a lock has joined. */
  present(): Promise<void>;
  /** False between a commit or rollback by the work and its next statement. */
  hasTransaction(): boolean;
  /** Whether a statement is in flight. */
  isBusy?(): boolean;
}

export type Method = (...values: unknown[]) => unknown;

export interface Emitter {
  on(event: 'error', listener: (error: Error) => void): unknown;
  off(event: 'error', listener: (error: Error) => void): unknown;
}

export const NO_GATEWAY =
  'no gateway accepted the ticket, so writes on this connection are not fenced: connect to a ' +
  'current lockd gateway, not to the database itself';

export function requireGateway(accepted: boolean): void {
  if (!accepted) {
    throw new NoGateway(NO_GATEWAY);
  }
}

/** Reports a library that is too old, or that has dropped an undocumented member. */
export function unsupported(library: string, member: string, lowest: string): DefiniteError {
  return new DefiniteError(
    `this ${library} has no \`${member}\`: lockd needs ${lowest} or later, with that member`,
  );
}

export function blockEnded(lock: string): DefiniteError {
  return new DefiniteError(
    `lock ${lock}: the \`fenced\` block of this connection has ended: await all its work inside it`,
  );
}

/**
 * Records the failure of a connection. Without a listener, the `error` event of a session that
 * the fence ends between two statements would end the process.
 */
export class Watch {
  error: Error | undefined;
  readonly #connection: Emitter;
  readonly #listener = (error: Error) => {
    this.error ??= error;
  };

  constructor(connection: Emitter) {
    this.#connection = connection;
    connection.on('error', this.#listener);
  }

  check(): void {
    if (this.error !== undefined) {
      throw this.error;
    }
  }

  /** A failed connection keeps the listener, because it may report its end once more. */
  stop(): void {
    if (this.error === undefined) {
      this.#connection.off('error', this.#listener);
    }
  }
}
