/**
 * Presents the caller's tickets in the transactions of one physical connection.
 *
 * Ordinary work goes straight to the driver. Under a lock, statements run one at a time, because
 * each answer tells whether the next statement needs tickets. The only transaction that
 * this file commits is the short one around an autocommit statement of PostgreSQL.
 */

import { type EventEmitter, errorMonitor } from 'node:events';
import {
  type Binding,
  type Context,
  currentContext,
  lackOfLock,
  locksInForce,
} from '../context.js';
import { LockdError, LockLost, type Outcome } from '../errors.js';
import type { Grant } from '../grant.js';
import {
  isDisconnection,
  isReadTimeout,
  isRefusal,
  isUnanswered,
  TICKET,
  withoutTickets,
} from '../refusals.js';
import { Script } from '../script.js';
import { Watch } from '../watch.js';
import { Joined } from './joined.js';
import {
  explain,
  refusalOfContext,
  refusalOfStream,
  requireAccepted,
  requireWholeTransactions,
  unfenceable,
} from './refusing.js';
import { awaitKeepers, isRetaken } from './retaking.js';

/** A driver's own calls on one connection. */
export interface Wire {
  isMysql: boolean;
  events: EventEmitter;
  send(text: string): Promise<unknown>;
  present(tickets: string[]): Promise<Report & { isAccepted: boolean }>;
  /** Asks the gateway how much a presented ticket fences. */
  askScope(): Promise<unknown>;
  /** Asks the server whether a transaction is open, without taking a snapshot. */
  askIsOpen(): Promise<boolean>;
  inspect(result: unknown): Report;
  destroy(): void;
}

/** The state of a transaction, as a statement's result shows it. */
export interface Report {
  /** Whether the connection is in a transaction; missing if the library does not tell. */
  isOpen?: boolean | undefined;
  /** PostgreSQL's command tags. */
  commands?: unknown[];
}

/** Calls `send` when the statement with this text may run. */
export type Run = <T>(text: string, send: () => Promise<T>) => Promise<T>;

interface RunOptions {
  /** The statement's parameters, which are searched for explicit tickets. */
  values?: unknown;
  /** Whether the caller's view of the connection refuses work that has no context. */
  isStrict: boolean;
  /** Whether the caller reads the result as a cursor or stream, which may end before a commit. */
  isStream?: boolean;
  /** Whether the wrapper cannot read a text that may have several statements. */
  isOpaque?: boolean;
}

/** One call of the application. */
interface Call extends RunOptions {
  script: Script;
  /** The caller's context. Its blocks may end while the call waits for its turn. */
  context: Context;
  /** The caller's locks that apply to the statement. */
  bound: Grant[];
  /** The released locks under which the call begins a transaction. */
  released?: Binding[];
  /** Whether this file has sent `BEGIN` for the call. */
  hasBegun?: boolean;
  isSent?: boolean;
}

/** How long a cleanup waits behind a timed-out statement before it closes the connection. */
const CLEANUP_MS_MAX = 60_000;

const sessions = new WeakMap<EventEmitter, Session>();

export class Session {
  readonly #wire: Wire;
  #joined = new Joined();
  /** Whether a transaction is open; missing if the server has to be asked. */
  #isOpen: boolean | undefined = false;
  #isScopeChecked = false;
  /** Whether work was refused after a loss. It may have been the cleanup of session state. */
  #mustDiscard = false;
  /** Keeps the process alive if a successor's admission ends the connection. */
  #watch: Watch | undefined;
  #tail: Promise<unknown> = Promise.resolve();
  #pending = 0;

  /** Returns the session of a connection, which its strict and lax views share. */
  static of(wire: Wire): Session {
    return sessions.getOrInsertComputed(wire.events, () => new Session(wire));
  }

  private constructor(wire: Wire) {
    this.#wire = wire;
    wire.events.on('end', () => this.noteClosed()).on(errorMonitor, () => this.noteClosed());
  }

  /** Returns whether no lock concerns a statement. The caller must then send it at once. */
  letsPass(text: string, isStrict: boolean): boolean {
    const { grants, explicit } = this.#joined;
    if (this.#pending + grants.size + explicit.length > 0 || locksInForce().length > 0) {
      return false;
    }
    const script = new Script(text, this.#wire.isMysql);
    if (!script.needsNoLock && lackOfLock(isStrict) !== undefined) {
      return false;
    }
    if (this.#wire.isMysql || script.has('begin', 'commit', 'rollback')) {
      this.#isOpen = script.isPlainEnd && !this.#wire.isMysql ? false : undefined;
    }
    this.#joined.hasSavepoint =
      script.has('savepoint') || (this.#joined.hasSavepoint && !script.isPlainEnd);
    return !script.has('ticket');
  }

  /** Calls `send` when the statement may run. */
  run<T>(text: string, send: () => Promise<T>, options: RunOptions): Promise<T> {
    const script = new Script(text, this.#wire.isMysql);
    const call: Call = { ...options, script, context: currentContext(), bound: [] };
    const explicit = script.has('ticket')
      ? (JSON.stringify([text, options.values]).match(TICKET) ?? [])
      : undefined;
    this.#pending += 1;
    return new Promise((resolve, reject) => {
      this.#tail = this.#tail.then(async () => {
        const earlier = [...this.#joined.grants];
        this.#joined.idleSince = undefined;
        try {
          await this.#prepare(call);
          resolve(await this.#perform(call, send, explicit));
        } catch (cause) {
          const recovering = this.#recover(call, cause);
          // After a timeout the server is still busy, and the caller must not wait for it.
          const isTimeout =
            isReadTimeout(cause) || (call.isSent && isUnanswered(cause) && !isDisconnection(cause));
          await (isTimeout && !(cause instanceof LockdError) ? undefined : recovering);
          const grants = [...new Set([...call.bound, ...earlier])];
          const error = await explain({ ...call, isShort: isShort(call) }, cause, grants);
          this.#mustDiscard ||= error instanceof LockLost && grants.some((it) => it.isLost);
          reject(error);
          await recovering;
        }
        this.#joined.idleSince = performance.now();
        this.#pending -= 1;
      });
    });
  }

  /** Calls `action` when all statements so far have finished. */
  afterStatements(action: () => void): void {
    if (this.#pending === 0) {
      action();
    } else {
      this.#tail.then(() => this.afterStatements(action));
    }
  }

  /** Calls `giveBack` with whether the pool's next borrower may have the connection. */
  release(giveBack: (isClean: boolean) => void): void {
    this.afterStatements(() => {
      const [kept] = this.#joined.grants;
      if (kept !== undefined) {
        const text =
          `lock ${kept.name}: a connection returned to its pool in a fenced transaction, and was ` +
          'closed: commit or roll back before you release a connection';
        process.emitWarning(text, { code: 'LOCKD_NOT_COMMITTED' });
      }
      giveBack(kept === undefined && !this.#mustDiscard);
    });
  }

  noteClosed(): void {
    // The listener stays, because a closed connection may report further errors.
    this.#watch = undefined;
    this.#isOpen = undefined;
    this.#end(this.#joined.isCommitting ? 'unknown' : 'rolled-back');
  }

  /** Refuses the call, or puts the tickets in place for it. */
  async #prepare(call: Call): Promise<void> {
    const { script } = call;
    const joined = this.#joined;
    call.bound = locksInForce(call.context).map((it) => it.grant);
    if (script.hasOnly('rollback', 'undo', 'setting')) {
      return;
    }
    for (const grant of call.bound.filter(isRetaken)) {
      await awaitKeepers(grant, joined);
    }
    // No `await` may separate this decision from `keep`, or the block could end between them.
    const bound = locksInForce(call.context);
    call.bound = bound.map((it) => it.grant);
    const refusal = refusalOfContext(script, call.isStrict, call.context, joined.grants);
    if (refusal !== undefined) {
      throw refusal;
    }
    if (bound.length + joined.grants.size === 0) {
      return;
    }
    // A released lock stays held for the commit of the transaction that it has joined.
    const joining = bound.filter((it) => !joined.grants.has(it.grant));
    if (script.hasOnly('begin') && joined.grants.size === 0) {
      // Refuse the transaction's first statement instead, because Drizzle never returns a
      // connection whose `BEGIN` has failed.
      call.released = bound.filter((it) => it.grant.isReleased);
    } else {
      joined.check(script.hasOnly('commit') ? joining : bound);
    }
    const newcomers = joining.map((it) => it.grant);
    this.#watch ??= new Watch(this.#wire.events);
    if (!script.has('work', 'committing', 'savepoint')) {
      for (const grant of script.has('begin') ? newcomers : []) {
        joined.keep(grant);
      }
      return;
    }
    if (call.isOpaque) {
      throw unfenceable('a query object that is neither a cursor nor a stream');
    }
    if (script.outlivesTickets) {
      throw unfenceable('a text that continues after `COMMIT` or `ROLLBACK`');
    }
    for (const grant of newcomers) {
      joined.keep(grant);
    }
    if (this.#isOpen && this.#isScopeChecked && !joined.lacksTickets()) {
      // The tickets are in place. Skip `#enter`, whose promises would slow each statement.
      joined.noteWork();
      return;
    }
    try {
      await this.#enter(call);
    } catch (error) {
      await joined.drop(newcomers);
      throw withoutTickets(error);
    }
  }

  async #enter(call: Call): Promise<void> {
    const [wire, joined, { script }] = [this.#wire, this.#joined, call];
    // In MySQL the answer to the tickets has the status, and they cover an autocommit statement.
    if (call.isStream || !(wire.isMysql && joined.lacksTickets())) {
      this.#isOpen ??= await wire.askIsOpen();
    }
    if (call.isStream && !this.#isOpen) {
      throw refusalOfStream();
    }
    if (!this.#isOpen && !wire.isMysql) {
      if (!script.has('work')) {
        return;
      }
      // A text's own `BEGIN` could not set the isolation level after the tickets.
      call.hasBegun = true;
      await wire.send(script.heads[script.steps.indexOf('begin')] ?? 'BEGIN');
      this.#isOpen = true;
    }
    if (joined.lacksTickets()) {
      await this.#present();
    }
    if (!this.#isScopeChecked && joined.tickets().length > 0) {
      requireWholeTransactions(await wire.askScope());
      this.#isScopeChecked = true;
      // In autocommit, the question may have used up the tickets.
      await (this.#isOpen ? undefined : this.#present());
    }
    joined.noteWork();
  }

  async #present(): Promise<void> {
    const [joined, tickets] = [this.#joined, this.#joined.tickets()];
    const { isAccepted, isOpen } = await this.#wire.present(tickets);
    this.#isOpen = isOpen ?? this.#isOpen;
    requireAccepted(isAccepted);
    joined.notePresented(tickets);
  }

  async #perform<T>(call: Call, send: () => Promise<T>, explicit?: string[]): Promise<T> {
    const [wire, joined, { script }] = [this.#wire, this.#joined, call];
    const commits = script.has('commit') || (wire.isMysql && script.has('begin'));
    joined.isCommitting =
      commits || script.has('committing') || script.effects.includes('mode') || !this.#isOpen;
    joined.hasSavepoint ||= script.has('savepoint');
    if (script.has('undo') && !wire.isMysql) {
      joined.noteUndo();
    }
    call.isSent = true;
    const result = await send();
    if (isShort(call)) {
      joined.check();
      joined.isCommitting = true;
      await wire.send('COMMIT');
      this.#isOpen = false;
      await this.#end('committed');
      return result;
    }
    if (explicit !== undefined) {
      joined.explicit = explicit;
      joined.notePresented(explicit);
    }
    const { isOpen, commands } = wire.inspect(result);
    const isAlone = wire.isMysql && !this.#isOpen && joined.hasWork && joined.tickets().length > 0;
    this.#isOpen = isOpen ?? (await this.#isOpenAfter(script));
    if (call.isStream && !this.#isOpen && script.hasOnly('work')) {
      // The text of a cursor is not known, and this one has ended the transaction.
      joined.record('unknown');
    }
    if (isAlone && !this.#isOpen && !script.usesUpTickets) {
      await wire.present([]).catch(() => wire.destroy());
    }
    if (commits || script.has('rollback') || !this.#isOpen) {
      const isUndone = commands
        ? !commands.some((it) => it === 'COMMIT' || it === 'PREPARE')
        : script.steps[0] === 'rollback';
      const next = this.#isOpen && script.has('begin') ? call.bound : [];
      await this.#end(isUndone ? 'rolled-back' : 'committed', next);
    } else if (script.has('committing') && !script.heads[0]?.endsWith('snapshot')) {
      // The statement may have committed and begun another transaction.
      joined.record('unknown');
      joined.notePresented([]);
    }
    joined.isCommitting = false;
    this.#joined.released.push(...(call.released ?? []));
    return result;
  }

  /** Finds the state after a successful statement whose result does not show it. */
  async #isOpenAfter(script: Script): Promise<boolean | undefined> {
    if (!script.has('commit', 'rollback', 'committing')) {
      return script.has('begin') || this.#isOpen;
    }
    return (this.#wire.isMysql || !script.isPlainEnd) && (await this.#wire.askIsOpen());
  }

  /** Follows the transaction past a failed call, and leaves no ticket outside of one. */
  async #recover(call: Call, cause: unknown): Promise<void> {
    const [wire, joined, { script }] = [this.#wire, this.#joined, call];
    const isCompound = script.has('committing') || script.steps.length > 1;
    if (joined.isCommitting && (isCompound || isUnanswered(cause))) {
      joined.record('unknown');
    }
    joined.isCommitting = false;
    const isStale = isRefusal(cause, 'FN001');
    joined.isRefused ||= isStale && call.isSent === true;
    // Libraries rely on a failed `COMMIT` to end the transaction.
    const mustEnd = script.hasOnly('commit') || isShort(call) || (call.hasBegun && !call.isSent);
    // MySQL's gateway keeps refusing a stale transaction until the application ends it.
    const mayHaveEnded = wire.isMysql
      ? !(isStale && this.#isOpen)
      : script.has('begin', 'commit', 'rollback');
    try {
      if (mustEnd) {
        this.#isOpen = false;
      } else if (mayHaveEnded || isDisconnection(cause)) {
        this.#isOpen = await despiteTimeouts(() => wire.askIsOpen());
      }
      if (mustEnd || (wire.isMysql && !this.#isOpen)) {
        await despiteTimeouts(() => wire.send('ROLLBACK'));
      }
    } catch {
      this.noteClosed();
      wire.destroy();
    }
    if (!this.#isOpen) {
      await this.#end('rolled-back');
    } else if (call.isSent && isCompound && mayHaveEnded) {
      joined.notePresented([]);
    }
  }

  /** Ends the transaction. `next` has the locks of one that the same statement has begun. */
  async #end(outcome: Outcome, next: Grant[] = []): Promise<void> {
    const ended = this.#joined;
    this.#joined = new Joined();
    for (const grant of next) {
      this.#joined.keep(grant);
    }
    this.#joined.hasSavepoint = ended.hasSavepoint && this.#isOpen !== false;
    if (!this.#isOpen) {
      this.#watch?.stop();
      this.#watch = undefined;
    }
    ended.record(outcome);
    await ended.drop();
  }
}

function isShort({ hasBegun, script }: Call): boolean {
  return hasBegun === true && !script.has('begin', 'commit', 'rollback');
}

/** Repeats a cleanup that pg's `query_timeout` has dropped while the server was still busy. */
async function despiteTimeouts<T>(cleanUp: () => Promise<T>): Promise<T> {
  const deadline = performance.now() + CLEANUP_MS_MAX;
  while (true) {
    try {
      return await cleanUp();
    } catch (error) {
      if (!isReadTimeout(error) || performance.now() > deadline) {
        throw error;
      }
    }
  }
}
