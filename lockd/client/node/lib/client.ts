/** The client: what there is to lock. */

import { basename, resolve } from 'node:path';
import { type AcquireOptions, acquire } from './acquiring.js';
import { connect as open, type Session, type Settings } from './binding.js';
import { Election } from './election.js';
import { checked } from './errors.js';
import { close, closeAtExit } from './exit.js';
import type { Lock } from './lock.js';

export interface LockOptions extends AcquireOptions {
  /** Acquire in shared mode, which admits only other shared holders. */
  shared?: boolean;
}

export interface SeveralOptions extends AcquireOptions {
  /** More locks, which are held as shared. */
  shared?: string[];
}

/** Connects to a cell. */
export async function connect(settings: Settings = {}): Promise<Client> {
  const given = settings.config ?? (process.env.LOCKD_CONFIG || 'client.toml');
  // It is read again where the program may have another working directory.
  const config = typeof given === 'string' ? resolve(given) : given;
  const description = settings.description ?? program();
  const session = checked(await open({ ...settings, config, description }));
  closeAtExit(session);
  return new Client(session, config);
}

/** What operators see unless a setting says more. */
function program(): string {
  return `${basename(process.argv[1] ?? 'node').slice(0, 60)}[${process.pid}]`;
}

/**
 * A client of a cell, with a session of its own.
 *
 * Everything it holds is given back when it is closed, or when the program ends.
 */
export class Client {
  readonly #session: Session;
  readonly #config: NonNullable<Settings['config']>;

  /** @internal */
  constructor(session: Session, config: NonNullable<Settings['config']>) {
    this.#session = session;
    this.#config = config;
  }

  /** Locks exclusively, or together with other `shared` holders. */
  async lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return await acquire(this.#session.lock(name, options.shared ?? false), options);
  }

  /** Locks as long as `work` runs, and returns what it returns. */
  async withLock<T>(
    name: string,
    options: LockOptions,
    work: (lock: Lock) => T | Promise<T>,
  ): Promise<T> {
    const lock = await this.lock(name, options);
    try {
      const result = await work(lock);
      await lock.release();
      return result;
    } finally {
      // What `work` has thrown says more than a release that fails. A second one does nothing.
      await lock.release().catch(() => {});
    }
  }

  /** Takes one of so many permits. All users of a semaphore have to name the same number. */
  async semaphore(name: string, permits: number, options: AcquireOptions = {}): Promise<Lock> {
    return await acquire(this.#session.semaphore(name, permits), options);
  }

  /** Locks all of these in one step: `names` exclusively, and others as `shared`. */
  async allOf(names: string[], options: SeveralOptions = {}): Promise<Lock> {
    return await acquire(this.#session.allOf(names, options.shared ?? []), options);
  }

  /** Locks the first of these that is free. The lock's `name` says which one it is. */
  async anyOf(names: string[], options: SeveralOptions = {}): Promise<Lock> {
    return await acquire(this.#session.anyOf(names, options.shared ?? []), options);
  }

  election(name: string): Election {
    return new Election(this.#session, name);
  }

  /** Reads the configuration again, after a certificate was renewed. Locks stay. */
  async reload(): Promise<void> {
    checked(await this.#session.reload(this.#config));
  }

  /** Gives everything back, and waits for the cell to confirm. */
  async close(): Promise<void> {
    await close(this.#session);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }
}
