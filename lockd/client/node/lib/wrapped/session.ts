/**
 * Presents the caller's tickets in the transactions of one physical connection.
 *
 * Without a lock, statements go straight to the driver. Under a lock they run one at a time,
 * because each answer tells whether the next statement needs tickets. The only transaction that
 * this file commits is the short one around an autocommit statement of PostgreSQL.
 */

import { type EventEmitter, errorMonitor } from 'node:events';
import { boundLocks } from '../context.js';
import { requireGateway, Watch } from '../drivers/driver.js';
import type { Report } from '../drivers/gate.js';
import { DefiniteError, InvalidArgument, LockdError, NoGateway, type Outcome } from '../errors.js';
import { type Grant, lossBehind, ticketsOf } from '../grant.js';
import { isDisconnection, isRefusal, isUnanswered, TICKET, withoutTickets } from '../refusals.js';
import { Joined, outcomeOf, refusal } from './joined.js';
import { awaitKeepers } from './retaking.js';
import { Script } from './script.js';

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

/** One call of the application. */
interface Call {
  script: Script;
  bound: readonly Grant[];
  /** Whether this file has sent `BEGIN` for the call. */
  hasBegun?: boolean;
  isSent?: boolean;
}

/** PostgreSQL's SQLSTATEs for statements that cannot run in a transaction block. */
const NEEDS_AUTOCOMMIT = ['25001', '2D000'];

export class Session {
  readonly #wire: Wire;
  #joined = new Joined();
  /** Whether a transaction is open; missing if the server has to be asked. */
  #isOpen: boolean | undefined = false;
  #isScopeChecked = false;
  /** Keeps the process alive if a successor's admission ends the connection. */
  #watch: Watch | undefined;
  #tail: Promise<unknown> = Promise.resolve();
  #pending = 0;

  constructor(wire: Wire) {
    this.#wire = wire;
    wire.events.on('end', () => this.noteClosed()).on(errorMonitor, () => this.noteClosed());
  }

  /** Returns whether no lock concerns a statement. The caller must then send it at once. */
  letsPass(text: string): boolean {
    const { grants, explicit } = this.#joined;
    if (this.#pending + grants.size + explicit.length + boundLocks().length > 0) {
      return false;
    }
    const script = new Script(text, this.#wire.isMysql);
    if (this.#wire.isMysql || script.has('begin', 'commit', 'rollback')) {
      this.#isOpen = script.isPlainEnd && !this.#wire.isMysql ? false : undefined;
    }
    this.#joined.hasSavepoint =
      script.has('savepoint') || (this.#joined.hasSavepoint && !script.isPlainEnd);
    return !script.has('ticket');
  }

  /**
   * Calls `send` when the statement may run, with whether it runs in a short transaction that this
   * session commits. `values` are searched for explicit tickets.
   */
  run<T>(text: string, send: (isShort: boolean) => Promise<T>, values?: unknown): Promise<T> {
    const call: Call = { script: new Script(text, this.#wire.isMysql), bound: boundLocks() };
    const explicit = call.script.has('ticket')
      ? (JSON.stringify([text, values]).match(TICKET) ?? [])
      : undefined;
    this.#pending += 1;
    return new Promise((resolve, reject) => {
      this.#tail = this.#tail.then(async () => {
        const grants = [...new Set([...call.bound, ...this.#joined.grants])];
        this.#joined.idleSince = undefined;
        try {
          await this.#prepare(call);
          resolve(await this.#perform(call, () => send(isShort(call)), explicit));
        } catch (cause) {
          const recovering = this.#recover(call, cause);
          // After a timeout the server is still busy, and the caller must not wait for it.
          const isTimeout = call.isSent && isUnanswered(cause) && !isDisconnection(cause);
          await (isTimeout && !(cause instanceof LockdError) ? undefined : recovering);
          reject(await explain(call, cause, grants));
          await recovering;
        }
        this.#joined.idleSince = performance.now();
        this.#pending -= 1;
      });
    });
  }

  /** Adds the caller's other tickets to those of a `fenced` block, which would replace them. */
  widen(tickets: unknown): string {
    const others = ticketsOf([...this.#joined.grants, ...boundLocks()]);
    return [...new Set([...String(tickets).split(' '), ...others])].join(' ').trim();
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
      giveBack(kept === undefined);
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
    const { script, bound } = call;
    const joined = this.#joined;
    if (script.hasOnly('rollback', 'undo', 'setting') || bound.length + joined.grants.size === 0) {
      return;
    }
    for (const grant of bound) {
      await awaitKeepers(grant, joined);
    }
    // A released lock stays held for the commit of the transaction that it has joined.
    const newcomers = bound.filter((it) => !joined.grants.has(it));
    joined.check(script.hasOnly('commit') ? newcomers : bound);
    this.#watch ??= new Watch(this.#wire.events);
    if (!script.has('work', 'committing', 'savepoint')) {
      return;
    }
    if (script.outlivesTickets) {
      throw unfenceable('a text that continues after `COMMIT` or `ROLLBACK`');
    }
    for (const grant of newcomers) {
      joined.keep(grant);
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
    if (!(wire.isMysql && joined.lacksTickets())) {
      this.#isOpen ??= await wire.askIsOpen();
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
    requireGateway(isAccepted);
    joined.notePresented(tickets);
  }

  async #perform<T>(call: Call, send: () => Promise<T>, explicit?: string[]): Promise<T> {
    const [wire, joined, { script }] = [this.#wire, this.#joined, call];
    const commits = script.has('commit') || (wire.isMysql && script.has('begin'));
    joined.isCommitting = commits || script.has('committing') || !this.#isOpen;
    joined.hasSavepoint ||= script.has('savepoint');
    if (script.has('undo') && !wire.isMysql) {
      joined.noteUndo();
    }
    call.isSent = true;
    const result = await send();
    if (isShort(call)) {
      joined.check([]);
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
    if (isAlone && !this.#isOpen && !script.usesUpTickets) {
      await wire.present([]).catch(() => wire.destroy());
    }
    if (commits || script.has('rollback') || !this.#isOpen) {
      const isUndone = commands
        ? !commands.some((it) => it === 'COMMIT' || it === 'PREPARE')
        : script.steps[0] === 'rollback';
      await this.#end(isUndone ? 'rolled-back' : 'committed');
    } else if (script.has('committing') && !script.heads[0]?.endsWith('snapshot')) {
      // The statement may have committed and begun another transaction.
      joined.record('unknown');
      joined.notePresented([]);
    }
    joined.isCommitting = false;
    if (this.#isOpen && script.has('begin')) {
      for (const grant of call.bound.filter((it) => !it.isReleased)) {
        this.#joined.keep(grant);
      }
    }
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
        this.#isOpen = await wire.askIsOpen();
      }
      if (mustEnd || (wire.isMysql && !this.#isOpen)) {
        await wire.send('ROLLBACK');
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

  async #end(outcome: Outcome): Promise<void> {
    const ended = this.#joined;
    this.#joined = new Joined();
    this.#joined.hasSavepoint = ended.hasSavepoint && this.#isOpen !== false;
    if (!this.#isOpen) {
      this.#watch?.stop();
      this.#watch = undefined;
    }
    ended.record(outcome);
    await ended.drop();
  }
}

/** Refuses a transaction that a pool's own `query` would spread over several checkouts. */
export function refusalOfBegin(text: string, isMysql: boolean): Error | undefined {
  const script = new Script(text, isMysql);
  return script.has('begin') && !script.has('commit', 'rollback')
    ? new InvalidArgument('under a lock, take a connection from the pool to begin a transaction')
    : undefined;
}

function isShort({ hasBegun, script }: Call): boolean {
  return hasBegun === true && !script.has('begin', 'commit', 'rollback');
}

function requireWholeTransactions(scope: unknown): void {
  if (scope !== 'transaction' && scope !== 'observe') {
    throw new NoGateway(
      'this gateway or its fence is too old to fence whole transactions, which a wrapped pool ' +
        'needs: upgrade the gateway, and run `gateway install`',
    );
  }
}

function unfenceable(what: string, options?: ErrorOptions): InvalidArgument {
  return new InvalidArgument(`${what} cannot be fenced: run it in \`withoutLocks\``, options);
}

/** Returns this package's error if the fence or the wrapper has caused the failure. */
async function explain(call: Call, cause: unknown, grants: Grant[]): Promise<unknown> {
  const loss = cause instanceof LockdError ? undefined : await lossBehind(cause, grants);
  if (loss !== undefined) {
    return refusal(loss.grant, loss.reason, grants, { cause });
  }
  let error = cause;
  const codes = isShort(call) ? NEEDS_AUTOCOMMIT : call.script.has('committing') ? ['FN005'] : [];
  if (call.isSent && codes.some((code) => isRefusal(cause, code))) {
    error = unfenceable(`this statement (${(cause as Error).message})`, { cause });
  } else if (!call.isSent && isRefusal(cause, 'FN005')) {
    const { message } = cause as Error;
    const reason = message.includes('snapshot')
      ? ", whose snapshot may lack the last holder's writes: take the lock before the " +
        'transaction, or use READ COMMITTED'
      : `: ${message}`;
    const text = `lock ${call.bound.at(-1)?.name} cannot join this transaction${reason}`;
    error = new DefiniteError(text, { cause });
  }
  return error instanceof LockdError ? Object.assign(error, { outcome: outcomeOf(grants) }) : error;
}
