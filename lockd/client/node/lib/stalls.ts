/**
 * Limits the waits of a block that began inside another one, and has a transaction of its own.
 *
 * The outer block may await it through a queue or a callback, which no stack trace shows. If the
 * inner block then needs the outer block's connection or rows, both would wait for ever.
 */

import { Deadlock, LockdError } from './errors.js';
import type { Frame } from './nesting.js';
import { isRefusal } from './refusals.js';

const STALL_MS_MAX = 10_000;

/** PostgreSQL's SQLSTATE for an expired `lock_timeout`. MySQL limits such waits by default. */
const LOCK_NOT_AVAILABLE = '55P03';

export class StallLimit {
  readonly #lock: string;
  readonly #outer: Frame[];
  readonly #createdAt = performance.now();
  #timer: NodeJS.Timeout | undefined;
  #expired: Deadlock | undefined;

  constructor(lock: string, outer: Frame[]) {
    this.#lock = lock;
    this.#outer = outer;
  }

  /** Returns the result of `running`, or throws `Deadlock` unless `begin` is called in time. */
  async watch<T>(running: Promise<T>): Promise<T> {
    const expiry = new Promise<never>((_, reject) => {
      this.#timer = setTimeout(() => {
        this.#expired = this.#deadlock('a connection');
        if (this.#expired !== undefined) {
          reject(this.#expired);
        }
      }, STALL_MS_MAX);
    });
    try {
      return await Promise.race([running, expiry]);
    } finally {
      clearTimeout(this.#timer);
    }
  }

  /** Notes that the block has a connection. Throws if its caller has already got `Deadlock`. */
  begin(): void {
    clearTimeout(this.#timer);
    if (this.#expired !== undefined) {
      throw this.#expired;
    }
  }

  /** Returns the limit for a wait for a row lock, while an outer block is running. */
  lockWaitMsMax(): number | undefined {
    return this.#outer.some((it) => it.isRunning) ? STALL_MS_MAX : undefined;
  }

  /** Returns the error to report if `cause` is the end of such a wait. */
  explain(cause: unknown): Deadlock | undefined {
    const isLate = performance.now() - this.#createdAt >= STALL_MS_MAX;
    return isLate && !(cause instanceof LockdError) && isRefusal(cause, LOCK_NOT_AVAILABLE)
      ? this.#deadlock('a locked row or table', { cause })
      : undefined;
  }

  #deadlock(awaited: string, options?: ErrorOptions): Deadlock | undefined {
    const outer = this.#outer.find((it) => it.isRunning);
    return (
      outer &&
      new Deadlock(
        `lock ${this.#lock}: its \`fenced\` block has waited ${STALL_MS_MAX / 1000} s for ` +
          `${awaited}. It was started inside the block of lock ${outer.lock} without joining ` +
          "that transaction, so the two may wait for each other: pass the outer block's object " +
          'to `fenced`',
        options,
      )
    );
  }
}
