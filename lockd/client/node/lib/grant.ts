/** The state of a granted lock, which `Lock`, `fenced` and the wrapped pools share. */

import { Failure, type Held, type Session } from './binding.js';
import { checked, LockdError, LockLost, type Outcome } from './errors.js';
import { isRefusal, mayBeFencing } from './refusals.js';
import type { Wants } from './wants.js';

/** How long the cell may take to say whether a lock is still held, after a database error. */
const INQUIRY_MS_MAX = 3000;

/** How long a transaction may keep a released lock without a warning. */
const KEPT_WARNING_MS = 3000;

/** The position of the mode in a decoded ticket, and its value for a shared lock. */
const MODE_AT = 37;
const SHARED = 1;

/** The client that a lock belongs to. */
export interface Origin {
  session: Session;
  /** Whether the cell is the one of `lockd/testing`. */
  isTestCell: boolean;
  /** The locks that the program has released, and that open transactions still keep. */
  kept: Set<Grant>;
}

/** A transaction of a wrapped pool, which keeps its locks held until it ends. */
export interface Keeper {
  keep(grant: Grant): void;
  mayCommit(): boolean;
  idleMs(): number;
}

/** A `fenced` block, which keeps its locks held until it ends. */
export interface Pin {
  /** The outcome of the block's work if it failed now. */
  readonly outcome: Outcome;
  /** Whether the block may be waiting for the running code. */
  mayAwaitCaller(): boolean;
}

export class Grant {
  readonly held: Held;
  readonly name: string;
  readonly tokens: ReadonlyMap<string, bigint>;
  /** The tickets that permit writes. No gateway could verify those of a test cell. */
  readonly tickets: string[];
  /** Whether all of the locks are shared. */
  readonly isShared: boolean;
  isReleased = false;
  /** Whether the lock is a term of an election, which every block lends to its work. */
  isLeader = false;
  /** Whether the block of `withLock` has thrown. */
  hasFailed = false;
  /** Whether the fence has refused the tickets. The cell's notice of the loss may come later. */
  isStale = false;
  /** Whether a wrapped pool or `fenced` has run or refused work under this lock. */
  hasSeenWork = false;
  /** Whether a newer grant has the duty to release `held`. */
  isTakenAgain = false;
  /** The number of transactions of wrapped pools that have presented the tickets. */
  transactions = 0;
  waitsForRelease = true;
  /** The last error that told the program of the lock's loss. */
  told: LockLost | undefined;
  /** The combined outcome of all transactions under this lock. */
  outcome: Outcome = 'rolled-back';
  readonly origin: Origin;
  readonly wants: Wants;
  /** The blocks whose open transactions carry the tickets. */
  readonly pins = new Set<Pin>();
  readonly keepers = new Set<Keeper>();
  #keptWarning: NodeJS.Timeout | undefined;

  constructor(held: Held, origin: Origin, wants: Wants) {
    this.held = held;
    this.origin = origin;
    this.wants = wants;
    this.tokens = new Map(held.locks.map((lock) => [lock.name, lock.token]));
    this.name = held.locks[0]?.name ?? '';
    const all = held.ticket.split(' ');
    const exclusive = all.filter((ticket) => modeOf(ticket) !== SHARED);
    this.isShared = exclusive.length === 0;
    // A gateway refuses a set that has a shared ticket. If all are shared, its refusal says so.
    this.tickets = origin.isTestCell ? [] : this.isShared ? all : exclusive;
  }

  get isLost(): boolean {
    return this.isStale || this.held.loss() !== null;
  }

  /** Records that the program can write under the lock without lockd's knowledge. */
  expose(): void {
    this.outcome = 'unknown';
  }

  /** Returns the outcome for an error, which must allow for transactions that are still open. */
  outcomeSoFar(): Outcome {
    const mayCommit = [...this.keepers].some((it) => it.mayCommit());
    const outcome = [...this.pins].map((it) => it.outcome).reduce(combined, this.outcome);
    return outcome === 'rolled-back' && mayCommit ? 'unknown' : outcome;
  }

  check(outcome = this.outcomeSoFar()): void {
    const reason = this.held.loss() ?? (this.isReleased ? 'it was released' : null);
    if (reason !== null) {
      throw this.lost(reason, { outcome });
    }
  }

  lost(reason: string, options: ErrorOptions & { outcome?: Outcome } = {}): LockLost {
    this.told = new LockLost(this.#lossText(reason), options);
    this.told.outcome = this.#outcomeOfLoss(options.outcome ?? this.outcomeSoFar());
    this.told.reason =
      this.held.reason() ?? (this.isReleased && !this.isStale ? 'released' : 'superseded');
    return this.told;
  }

  /** Returns why the lock is lost. Asks the cell, whose notice may still be on its way. */
  async inquire(): Promise<string | null> {
    const asked = [...this.tokens].map(async ([name, token]) => {
      const who = await this.origin.session.who(name);
      return who instanceof Failure || who.holders.some((holder) => holder.token === token);
    });
    const { promise: unanswered, resolve } = Promise.withResolvers<boolean[]>();
    const timer = setTimeout(resolve, this.held.loss() === null ? INQUIRY_MS_MAX : 0, []);
    const areHeld = await Promise.race([Promise.all(asked), unanswered]);
    clearTimeout(timer);
    return this.held.loss() ?? (areHeld.includes(false) ? 'the cell has taken it away' : null);
  }

  /** Releases the lock, or leaves that to the last open transaction. */
  async release(): Promise<void> {
    this.isReleased = true;
    if (this.isTakenAgain) {
      return;
    }
    if (this.pins.size + this.keepers.size > 0) {
      this.origin.kept.add(this);
      this.#keptWarning ??= setTimeout(() => this.#warnIfKept(), KEPT_WARNING_MS).unref();
      return;
    }
    const result = await this.#sendRelease();
    if (result instanceof Failure && result.code === 'LOCK_LOST') {
      throw this.lost(result.message, { outcome: this.outcome });
    }
    try {
      checked(result);
    } catch (error) {
      if (error instanceof LockdError) {
        error.outcome = this.#outcomeOfLoss(this.outcome);
      }
      throw error;
    }
  }

  async unpin(pin: Pin): Promise<void> {
    this.pins.delete(pin);
    await this.releaseIfUnused();
  }

  async releaseIfUnused(): Promise<void> {
    if (this.pins.size + this.keepers.size === 0 && this.origin.kept.delete(this)) {
      clearTimeout(this.#keptWarning);
      // A failed release does not change the transaction's outcome. A lock that is not released
      // ends with its lease.
      await this.#sendRelease();
    }
  }

  async #sendRelease(): Promise<Failure | undefined> {
    const isSent = !this.waitsForRelease && this.held.tryReleaseWithoutWaiting();
    return isSent ? undefined : await this.held.release();
  }

  #warnIfKept(): void {
    if (this.keepers.size > 0 && this.origin.kept.has(this) && !this.isLost) {
      const text =
        `lock ${this.name} is still held ${KEPT_WARNING_MS / 1000} s after its release, because ` +
        'a transaction that ran under it is still open: commit, roll back or close that ' +
        'transaction. A read after a commit begins a new one.';
      process.emitWarning(text, { code: 'LOCKD_STILL_HELD' });
    }
  }

  /** If lockd has seen no work, the program probably writes through a pool that is not wrapped. */
  #outcomeOfLoss(seen: Outcome): Outcome {
    return this.hasSeenWork ? seen : 'unknown';
  }

  /** The text suits every outcome, because the outcome can widen as the error leaves blocks. */
  #lossText(reason: string): string {
    return (
      `lock ${this.name}: ${reason}; check \`error.outcome\` before you repeat the work. If it ` +
      'is `committed`, that transaction may have been only a read: check the data before you ' +
      'repeat or drop the work'
    );
  }
}

/** Returns the outcome of work that consists of two parts. */
export function combined(one: Outcome, other: Outcome): Outcome {
  return one === 'unknown' || other === 'rolled-back' ? one : other;
}

/** Returns the tickets of several grants without duplicates, which reentrant locks have. */
export function ticketsOf(grants: Iterable<Grant>): string[] {
  return [...new Set([...grants].flatMap((grant) => grant.tickets))];
}

/** Returns the lock whose loss has caused a database's error, if there is one. */
export async function lossBehind(
  cause: unknown,
  grants: Grant[],
): Promise<{ grant: Grant; reason: string } | undefined> {
  const isStale = isRefusal(cause, 'FN001');
  const ask = (it: Grant) => (isStale && grants.length === 1 ? it.held.loss() : it.inquire());
  const reasons = isStale || mayBeFencing(cause) ? await Promise.all(grants.map(ask)) : [];
  const at = reasons.findIndex((it) => it !== null);
  const grant = grants[at] ?? (isStale ? grants[0] : undefined);
  if (grant !== undefined && isStale) {
    grant.isStale = true;
  }
  return grant && { grant, reason: reasons[at] ?? 'the fence has admitted a newer holder' };
}

function modeOf(ticket: string): number | undefined {
  return Buffer.from(ticket.slice('lk1.'.length), 'base64url')[MODE_AT];
}
