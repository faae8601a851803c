/** The locks that have joined one transaction of a wrapped connection. It sends nothing. */

import type { Binding } from '../context.js';
import type { LockLost, Outcome } from '../errors.js';
import { combined, type Grant, type Keeper, ticketsOf } from '../grant.js';

export class Joined implements Keeper {
  readonly grants = new Set<Grant>();
  /** The tickets that the application has presented itself. */
  explicit: string[] = [];
  /** The locks that were already released at `BEGIN`. They refuse the whole transaction. */
  readonly released: Binding[] = [];
  hasSavepoint = false;
  hasWork = false;
  /** Whether the fence has refused the transaction. */
  isRefused = false;
  /** Whether a statement that may commit is in flight. */
  isCommitting = false;
  /** The time of the last answer; missing while a statement is in flight. */
  idleSince: number | undefined;

  #presented = new Set<string>();
  /** The presented tickets that no rollback to a savepoint can remove. */
  #firm: string[] = [];
  readonly #counted = new Set<Grant>();

  keep(grant: Grant): void {
    this.grants.add(grant);
    grant.keepers.add(this);
  }

  idleMs(): number {
    return this.idleSince === undefined ? 0 : performance.now() - this.idleSince;
  }

  mayCommit(): boolean {
    const isLost = this.isRefused || [...this.grants].some((it) => it.held.loss() !== null);
    return this.isCommitting || (this.hasWork && !isLost);
  }

  tickets(): string[] {
    return [...new Set([...this.explicit, ...ticketsOf(this.grants)])];
  }

  lacksTickets(): boolean {
    const isMissing = (ticket: string) => !this.#presented.has(ticket);
    return (
      this.explicit.some(isMissing) || [...this.grants].some((it) => it.tickets.some(isMissing))
    );
  }

  notePresented(tickets: string[]): void {
    this.#presented = new Set(tickets);
    this.#firm = this.hasSavepoint ? this.#firm.filter((it) => tickets.includes(it)) : tickets;
  }

  noteUndo(): void {
    this.#presented = new Set(this.#firm);
  }

  noteWork(): void {
    this.hasWork = true;
    for (const grant of this.grants) {
      grant.transactions += Number(!this.#counted.has(grant));
      this.#counted.add(grant);
    }
  }

  /** Throws if a lock is lost, or if one of the caller's is released. */
  check(ofCaller: readonly Binding[] = []): void {
    const bound = [...ofCaller, ...this.released];
    const all = [...bound.map((it) => it.grant), ...this.grants];
    for (const grant of all) {
      grant.hasSeenWork = true;
    }
    for (const [at, grant] of all.entries()) {
      // Most locks are both the caller's and the transaction's, and each question is a native call.
      const loss = all.indexOf(grant) === at ? grant.held.loss() : null;
      const reason = loss ?? releaseOf(bound[at]);
      if (reason !== null) {
        throw refusal(grant, reason, all);
      }
    }
  }

  record(outcome: Outcome): void {
    for (const grant of this.#counted) {
      grant.outcome = combined(grant.outcome, outcome);
    }
  }

  /** Stops keeping these locks, and releases those that the program has released. */
  async drop(grants = [...this.grants]): Promise<void> {
    for (const grant of grants) {
      this.grants.delete(grant);
      grant.keepers.delete(this);
    }
    await Promise.all(grants.map((it) => it.releaseIfUnused()));
  }
}

export function refusal(
  lost: Grant,
  reason: string,
  all: Grant[],
  options?: ErrorOptions,
): LockLost {
  const advice = 'work that does not need the lock belongs in `withoutLocks`';
  return lost.lost(`${reason}; ${advice}`, { ...options, outcome: outcomeOf(all) });
}

export function outcomeOf(grants: Grant[]): Outcome {
  return grants.map((it) => it.outcomeSoFar()).reduce(combined, 'rolled-back');
}

/** Returns why the release of a caller's lock refuses work, or `null` if it is not released. */
function releaseOf(binding: Binding | undefined): string | null {
  if (!binding?.grant.isReleased) {
    return null;
  }
  const { grant, state } = binding;
  if (grant.isStale) {
    return 'the fence has admitted a newer holder';
  }
  const hasFailed = state !== 'lent' && (state === 'failed' || grant.hasFailed);
  // In a shared queue, the caller may be an unrelated request. The error's outcome describes the
  // failed block, so the message must say that this statement was not run.
  return hasFailed
    ? 'its block failed before this work started, so this statement was not run (the outcome ' +
        'describes that block; in a shared queue, wrap each job in `AsyncResource.bind`)'
    : 'it was released';
}
