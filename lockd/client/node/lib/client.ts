/** The client: what there is to lock. */

import { hostname } from 'node:os';
import { basename, resolve } from 'node:path';
import { type AcquireOptions, acquire, checkAcquire } from './acquiring.js';
import {
  connect as open,
  type Session,
  type Settings,
  type Source,
  type State,
  type Who,
} from './binding.js';
import { Election } from './election.js';
import { checked, DefiniteError, InvalidArgument } from './errors.js';
import { close, closeAtExit } from './exit.js';
import type { Origin } from './grant.js';
import type { Lock } from './lock.js';
import { type Locked, locked } from './locked.js';
import { checkCount, checkFlag, checkNames, checkOptions } from './options.js';
import { warnOfOutages } from './outages.js';
import { allOf, anyOf, permitOf } from './wants.js';

/** @internal */
export const SETTINGS = [
  'ttl',
  'description',
  'labels',
  'connectTimeout',
  'connectInBackground',
  'requestTimeout',
];

export interface LockOptions extends AcquireOptions {
  /** Acquire in shared mode, which admits only other shared holders, and fences nothing. */
  shared?: boolean;
}

export interface SeveralOptions extends AcquireOptions {
  /** More locks, which are held as shared. */
  shared?: string[];
}

/** Connects to a cell. Takes settings, the path of a `client.toml`, or the path and settings. */
export async function connect(settings?: Settings): Promise<Client>;
export async function connect(
  config: string | URL,
  settings?: Omit<Settings, 'config'>,
): Promise<Client>;
export async function connect(
  first: Settings | string | URL = {},
  second?: Settings,
): Promise<Client> {
  const isPath = typeof first === 'string' || typeof (first as URL | null)?.href === 'string';
  if (!isPath && second !== undefined) {
    throw new InvalidArgument(
      '`connect` takes a second argument only after a path: call `connect(settings)` or ' +
        '`connect(path, settings)`',
    );
  }
  const settings = isPath ? (second ?? {}) : (first as Settings);
  checkOptions('connect', settings, isPath ? SETTINGS : ['config', ...SETTINGS]);
  checkFlag('connectInBackground', settings.connectInBackground);
  const source = sourceOf(isPath ? (first as string | URL) : settings.config);
  const description = settings.description ?? program();
  const session = checked(await open(source, { ...settings, description }));
  closeAtExit(session);
  if (settings.connectInBackground) {
    void warnOfOutages(session, settings.connectTimeout);
  }
  return new Client({ session, isTestCell: false, kept: new Set() }, source);
}

function sourceOf(config: string | URL | undefined): Source {
  const { LOCKD_IDENTITY: identity, LOCKD_CONFIG: named } = process.env;
  if (config == null && identity) {
    if (named) {
      throw new DefiniteError('`LOCKD_IDENTITY` and `LOCKD_CONFIG` are both set: unset one');
    }
    return { identity };
  }
  const file = config ?? (named || 'client.toml');
  // `reload` reads the file again, possibly from another working directory.
  return { file: typeof file === 'string' ? resolve(file) : file };
}

/** Returns the default description of a session. */
function program(): string {
  const name = basename(process.argv[1] ?? 'node').slice(0, 50);
  const host = hostname().replace(/[^!-~]/g, '');
  return `${name}[${process.pid}] on ${host.slice(0, 64)}`;
}

/**
 * A client of a cell, with a session of its own.
 *
 * Its locks are released when it is closed, or when the program ends normally. If a signal kills
 * the program or the cell is unreachable, they expire after the `ttl`.
 */
export class Client {
  readonly #session: Session;
  readonly #origin: Origin;
  readonly #source: Source | undefined;

  /** @internal */
  constructor(origin: Origin, source?: Source) {
    this.#session = origin.session;
    this.#origin = origin;
    this.#source = source;
  }

  /**
   * Locks exclusively, or together with other `shared` holders. Unlike `withLock`, this does not
   * bind the lock: give it to the work of a wrapped pool with `Lock.lend`.
   *
   * Release the lock, also after a loss, by `Lock.release` or `await using`.
   */
  async lock(name: string, options: LockOptions = {}): Promise<Lock> {
    checkAcquire('lock', options, 'shared');
    const acquisition = this.#session.lock(name, options.shared ?? false);
    const wants = options.shared ? allOf([], [name]) : allOf([name]);
    return await acquire(this.#origin, acquisition, wants, options);
  }

  /**
   * Locks until `work` has finished, and returns its result. Wrapped pools fence the statements in
   * its async context, unless the lock is shared. A loss does not interrupt `work`.
   */
  async withLock<T>(
    name: string,
    options: LockOptions,
    work: (lock: Lock) => T | Promise<T>,
  ): Promise<T> {
    if (typeof work !== 'function') {
      throw new InvalidArgument('`withLock` takes a name, options and a function');
    }
    const lock = await this.lock(name, options);
    try {
      const result = await lock.runBlock(() => work(lock));
      await lock.endBlock();
      return result;
    } catch (error) {
      throw lock.withOutcome(error);
    } finally {
      // Ignore a failed release, because an error thrown by `work` is more informative. A second
      // release does nothing.
      await lock.endBlock().catch(() => {});
    }
  }

  /**
   * Returns a wrapper, also usable as a decorator, that holds a lock during each call. The name may
   * be computed from the call's arguments. Inside, `currentLock()` returns the lock.
   *
   * A returned Observable runs after the release, so await it inside. Generators are refused.
   */
  locked<A extends unknown[] = []>(
    name: string | ((...values: A) => string),
    options: LockOptions = {},
  ): Locked<A> {
    checkAcquire('locked', options, 'shared');
    return locked((values, work) =>
      this.withLock(typeof name === 'function' ? name(...(values as A)) : name, options, work),
    );
  }

  /**
   * Takes one of so many permits. All users of a semaphore have to name the same number. A permit's
   * ticket fences out only the earlier holders of the same `slot`. Wrapped pools need `Lock.lend`.
   */
  async semaphore(name: string, permits: number, options: AcquireOptions = {}): Promise<Lock> {
    checkAcquire('semaphore', options);
    checkCount('permits', permits);
    const acquisition = this.#session.semaphore(name, permits);
    return await acquire(this.#origin, acquisition, permitOf(name, permits), options);
  }

  /**
   * Locks all of these in one step: `names` exclusively, and others as `shared`. Wrapped pools need
   * `Lock.lend`.
   */
  async allOf(names: string[], options: SeveralOptions = {}): Promise<Lock> {
    checkAcquire('allOf', options, 'shared');
    checkNames('names', names);
    checkNames('shared', options.shared ?? []);
    const acquisition = this.#session.allOf(names, options.shared ?? []);
    return await acquire(this.#origin, acquisition, allOf(names, options.shared), options);
  }

  /**
   * Locks the first of these that is free. The lock's `name` says which one it is. Wrapped pools
   * need `Lock.lend`.
   */
  async anyOf(names: string[], options: SeveralOptions = {}): Promise<Lock> {
    checkAcquire('anyOf', options, 'shared');
    checkNames('names', names);
    checkNames('shared', options.shared ?? []);
    const acquisition = this.#session.anyOf(names, options.shared ?? []);
    return await acquire(this.#origin, acquisition, anyOf(names, options.shared), options);
  }

  /** Returns the holders and waiters of a lock. */
  async who(name: string): Promise<Who> {
    return checked(await this.#session.who(name));
  }

  election(name: string): Election {
    return new Election(this.#origin, name);
  }

  /**
   * Returns the session's state without waiting for the network. For a readiness check, also set
   * `connectInBackground`: otherwise only the next acquisition replaces a lost session.
   */
  state(): State {
    return this.#session.state();
  }

  /** Reads the configuration again. A renewed certificate needs no call. Locks stay. */
  async reload(): Promise<void> {
    if (this.#source !== undefined) {
      checked(await this.#session.reload(this.#source));
    }
  }

  /** Releases all locks, even those whose work still runs. Waits up to `requestTimeout`. */
  async close(): Promise<void> {
    await close(this.#session);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }
}
