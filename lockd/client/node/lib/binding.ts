/** What the Rust code in `src/` exports. */

import { existsSync } from 'node:fs';
import { createRequire } from 'node:module';

/** Settings of a client. Times are in milliseconds. */
export interface Settings {
  /** A `client.toml`. Unless set: `$LOCKD_IDENTITY` or `$LOCKD_CONFIG`, else `./client.toml`. */
  config?: string | URL;
  /**
   * How long the session, and with it each lock, outlives a dead client: 10,000 unless set. A
   * program that merely hangs keeps its locks, unless they have `atMost`.
   */
  ttl?: number;
  /** What operators see of the session: the program's name and process id unless set. */
  description?: string;
  /** More for operators to tell it by. */
  labels?: Record<string, string>;
  /** How long it may take to connect: 5,000 unless set. */
  connectTimeout?: number;
  /**
   * Makes `connect` resolve without waiting for the cell, so that a service can start during an
   * outage. The client keeps trying to open a session, also after it has lost one. Invalid settings
   * and files are still reported at once, and a refused certificate at the first use. Each outage
   * causes one warning with the code `LOCKD_UNREACHABLE`.
   */
  connectInBackground?: boolean;
  /** How long the cell may leave a request without an answer: 10,000 unless set. */
  requestTimeout?: number;
}

/** The state of a client's session. */
export interface State {
  /** Whether a session is open. In an outage, it stays open for at most the `ttl`. */
  hasSession: boolean;
  /** The nodes that have failed or not yet answered since the cell last answered, as text. */
  trouble?: string;
}

/** How to acquire. Times are in milliseconds. */
export interface Options {
  /**
   * How long to wait for a lock that is taken: no limit unless set. It then throws `TimedOut`, or
   * with 0 the base class `NotAvailable`. An outage of the cell can add the `requestTimeout`.
   */
  wait?: number;
  /** For others to read while the lock is held, at most 4 KiB. */
  metadata?: string | Uint8Array;
  /**
   * The actor within this client, such as a request. A wait that would close a cycle of owners
   * throws `Deadlock`. Code with the same owner and `reentries` is not kept apart.
   */
  owner?: string;
  /** How often the owner can hold the lock at the same time: once unless set. */
  reentries?: number;
  /** Skips the queue if the lock is free. */
  barging?: boolean;
  /**
   * Gives the lock up this long after its grant, even if the program hangs: no limit unless set.
   * The lock is then lost, and the work is not interrupted. Unfenced work can overlap with the next
   * holder's, and a commit in flight can take effect until that holder presents its ticket.
   *
   * If an open transaction has kept the lock, taking it again sets the limit anew, or removes it.
   * A reentry never extends the limit.
   */
  atMost?: number;
  /**
   * Keeps the lock unavailable for this long after its holder's session has expired. A release
   * skips the delay, so this does not go together with `atMost`.
   */
  delayAfterExpiry?: number;
}

/** The leader of an election. */
export interface Leader {
  /** The fencing token of its term: higher than that of every leader before. */
  token: bigint;
  /** What it says of itself, such as its address. */
  value: Buffer;
  /** Rises with each new value. */
  version: bigint;
}

/** The holders of a lock, and its waiters in the order of the queue. */
export interface Who {
  holders: Holder[];
  waiters: Waiter[];
}

export interface Waiter {
  session: bigint;
  /** The name in the client's certificate. */
  identity: string;
  description: string;
  labels: Record<string, string>;
  owner?: string;
}

export interface Holder extends Waiter {
  token: bigint;
  /** Which permit of a semaphore it holds. */
  slot: number;
  metadata?: Buffer;
}

export type Source = { file: string | URL } | { identity: string };

/** Identifies the class of an error. */
export type Code =
  | 'DEADLOCK'
  | 'DEFINITE'
  | 'INVALID_ARGUMENT'
  | 'LOCK_LOST'
  | 'NO_GATEWAY'
  | 'NO_LOCK'
  | 'NOT_AVAILABLE'
  | 'RETRY'
  | 'TIMED_OUT'
  | 'UNKNOWN';

/**
 * Why a lock is no longer held. `held-too-long` is the limit `atMost`. `superseded` means that the
 * database or the cell has reported a newer holder before the client learned the cause.
 */
export type Reason =
  | 'broken'
  | 'certificate-refused'
  | 'closed'
  | 'held-too-long'
  | 'lease-ran-out'
  | 'released'
  | 'session-ended'
  | 'superseded';

export interface Failure {
  readonly code: Code;
  readonly message: string;
}

export interface Session {
  lock(name: string, shared: boolean): Acquisition;
  semaphore(name: string, permits: number): Acquisition;
  allOf(exclusive: string[], shared: string[]): Acquisition;
  anyOf(exclusive: string[], shared: string[]): Acquisition;
  leader(election: string): Promise<Leader | null | Failure>;
  observe(election: string): Observer;
  who(name: string): Promise<Who | Failure>;
  state(): State;
  reload(source: Source): Promise<undefined | Failure>;
  close(): Promise<undefined>;
  closeWithin(milliseconds: number): void;
}

export interface Acquisition {
  acquire(options: Options): Promise<Held | Failure>;
  cancel(): void;
}

export interface Held {
  readonly locks: { name: string; token: bigint }[];
  readonly ticket: string;
  readonly slot: number;
  login(value: string): string | Failure;
  loss(): string | null;
  reason(): Reason | null;
  restartLimit(atMost?: number): boolean;
  onLoss(tell: (reason: string) => void): void;
  setMetadata(metadata: string | Uint8Array): Promise<bigint | Failure>;
  tryReleaseWithoutWaiting(): boolean;
  release(): Promise<undefined | Failure>;
}

export interface Observer {
  next(): Promise<Leader | null | Failure>;
  cancel(): void;
}

export interface Cell {
  connect(settings: Settings): Promise<Session | Failure>;
  breakLock(name: string): Promise<undefined | Failure>;
  advance(milliseconds: number): Promise<undefined | Failure>;
}

interface Binding {
  connect(source: Source, settings: Settings): Promise<Session | Failure>;
  startCell(): Promise<Cell | Failure>;
  Failure: abstract new () => Failure;
  Held: abstract new () => Held;
}

function load(): Binding {
  const machine = `${process.platform}-${process.arch}`;
  // In the CommonJS build `import.meta.url` is a path, and in some bundles it is undefined.
  const here: string | undefined = import.meta.url;
  try {
    return createRequire(here)(`../lockd.${machine}.node`);
  } catch (cause) {
    const isBundled = !here || !existsSync(new URL('binding.js', new URL(here, 'file:')));
    const text = isBundled
      ? 'lockd has a native addon and cannot be bundled: mark it as external (esbuild: ' +
        '--external:lockd; webpack: externals; Next.js: serverExternalPackages)'
      : `this package of lockd does not work on ${machine}: build it on such a machine`;
    throw new Error(text, { cause });
  }
}

export const { connect, startCell, Failure, Held } = load();
