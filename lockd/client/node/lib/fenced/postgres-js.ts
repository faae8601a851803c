/**
 * Postgres.js: a block is one `sql.begin`. The library itself refuses the statements of a
 * transaction that has returned or lost its connection.
 */

import { InvalidArgument, NoGateway, UnknownError } from '../errors.js';
import { checkOptions } from '../options.js';
import { NO_GATEWAY, PRESENT_IN_POSTGRES, postgresAccepted } from '../presenting.js';
import { isDisconnection, isRefusal, isUnanswered, withoutTickets } from '../refusals.js';
import { Script } from '../script.js';
import type { Driver, Scope, TransactionOptions } from './scope.js';

interface Sql {
  (...values: unknown[]): unknown;
  unsafe(text: string, values?: string[], options?: object): { execute(): Promise<unknown[]> };
  begin(mode: string, body: (sql: Sql) => Promise<unknown>): Promise<unknown>;
  batch?(queries: unknown[]): unknown;
  /** Missing in a transaction and on a reserved connection. */
  end?: unknown;
}

const LEVELS = ['read uncommitted', 'read committed', 'repeatable read', 'serializable'];

/** The start time distinguishes a transaction from the later ones of its connection. */
const IDENTIFY = 'SELECT extract(epoch FROM transaction_timestamp())::text';

export function postgresJs(sql: Sql): Driver {
  if (!isSupported(sql)) {
    throw new InvalidArgument(
      '`fenced` needs Postgres.js 4.3.0 or later: upgrade it, or connect with `lock.login(url)`',
    );
  }
  if (sql.end === undefined) {
    throw new InvalidArgument(
      '`fenced` begins and commits a transaction, and this `sql` already has one, or a reserved ' +
        'connection: pass the pool, or the object of an outer `fenced` block',
    );
  }
  return { hasRollback: true, run: (scope, options) => transact(sql, scope, modeOf(options)) };
}

/**
 * Postgres.js does not export its version. Its manual says from 4.3.0 on that `batch` throws
 * `BATCH_EXECUTED` for a query that is listed twice. Nothing is sent, because queries are lazy.
 */
function isSupported(sql: Sql): boolean {
  const query = sql.unsafe('');
  try {
    sql.batch?.([query, query]);
    return false;
  } catch (error) {
    return Object(error).code === 'BATCH_EXECUTED';
  }
}

function modeOf(options: TransactionOptions): string {
  checkOptions('fenced', options, ['isolationLevel']);
  const level = options.isolationLevel?.toLowerCase();
  if (level !== undefined && !LEVELS.includes(level)) {
    throw new InvalidArgument(`\`isolationLevel\` must be one of: ${LEVELS.join(', ')}`);
  }
  return level === undefined ? '' : `isolation level ${level}`;
}

async function transact(pool: Sql, scope: Scope, mode: string): Promise<unknown> {
  let block: Block | undefined;
  let working: Promise<unknown> | undefined;
  try {
    return await pool.begin(mode, (sql) => {
      block = new Block(sql, scope);
      working = block.run();
      return working;
    });
  } catch (ofLibrary) {
    // `begin` rejects as soon as the connection closes, even if the work still runs. For an aborted
    // transaction, it has the error that caused the abort.
    const cause = await Promise.resolve(working).then(
      () => ofLibrary,
      (ofWork) => (isRefusal(ofWork, '25P02') ? ofLibrary : ofWork),
    );
    throw block?.explain(cause) ?? cause;
  }
}

/** The course of one transaction between the library's `BEGIN` and its `COMMIT` or `ROLLBACK`. */
class Block {
  readonly #sql: Sql;
  readonly #scope: Scope;
  #identity = '';
  /** The presented tickets that no rollback to a savepoint can remove. */
  #firm: string[] = [];
  #isUsed = false;
  /** Whether the work has ended the transaction, after which its statements have no ticket. */
  #isEnded = false;
  #isCommitting = false;

  constructor(sql: Sql, scope: Scope) {
    this.#sql = sql;
    this.#scope = scope;
  }

  /** Performs the work, and throws unless the library may commit. */
  async run(): Promise<unknown> {
    // The wait for a connection may have been long.
    this.#scope.checkLocks();
    await this.#open();
    const performing = this.#scope.perform({
      connection: this.#viewOf(this.#sql),
      present: () => this.#extend(),
      // Postgres.js runs the queries of an array that a transaction's function returns.
      settle: (returned) => (Array.isArray(returned) ? Promise.all(returned) : returned),
    });
    const result = await performing.catch(async (error) => {
      await this.#verify().catch(() => {});
      throw error;
    });
    await this.#verify();
    this.#scope.checkLocks();
    this.#isCommitting = true;
    this.#scope.outcome = 'unknown';
    return result;
  }

  /** Returns the error to report. A driver's error passes only if nothing has committed. */
  explain(cause: unknown): unknown {
    if (this.#isCommitting && !isUnanswered(cause)) {
      this.#scope.outcome = 'rolled-back';
    } else if (this.#isCommitting) {
      return new UnknownError(
        `lock ${this.#scope.lock}: the server did not answer the commit, which may or may not ` +
          'have happened: read the data before you repeat the work',
        { cause },
      );
    }
    const isOfDriver = isDisconnection(cause) || Object(cause).name === 'PostgresError';
    return isOfDriver && this.#scope.outcome === 'unknown' ? this.#ended({ cause }) : cause;
  }

  async #open(): Promise<void> {
    const tickets = this.#scope.tickets();
    // The tickets must precede the first query. Both statements share a round trip.
    const [presenting, identifying] = [this.#present(tickets), this.#identify()];
    await Promise.allSettled([presenting, identifying]);
    await presenting;
    this.#identity = await identifying;
    this.#firm = tickets;
  }

  async #extend(): Promise<void> {
    const tickets = this.#scope.tickets();
    if (tickets.every((it) => this.#firm.includes(it))) {
      return;
    }
    if (this.#isUsed) {
      return await this.#present(tickets);
    }
    // The first tickets have taken the snapshot, after which only READ COMMITTED accepts more. The
    // work has done nothing yet, so the transaction can begin again.
    await Promise.all([this.#send('ROLLBACK AND CHAIN'), this.#open()]);
  }

  async #present(tickets: string[]): Promise<void> {
    if (tickets.length > 0) {
      const rows = await this.#send(PRESENT_IN_POSTGRES, tickets.join(' ')).catch((error) => {
        throw withoutTickets(error);
      });
      if (!postgresAccepted(rows)) {
        throw new NoGateway(NO_GATEWAY);
      }
    }
  }

  /** Throws unless the transaction that got the tickets is still open. */
  async #verify(): Promise<void> {
    this.#isEnded ||= (await this.#identify()) !== this.#identity;
    this.#scope.outcome = this.#isEnded ? 'unknown' : 'rolled-back';
    if (this.#isEnded) {
      throw this.#ended();
    }
  }

  async #identify(): Promise<string> {
    return JSON.stringify(await this.#send(IDENTIFY));
  }

  /**
   * Queues the statement at once, ahead of the work's next one. Without `prepare`, parameters cost
   * a round trip. The pool's `prepare: false` takes precedence.
   */
  async #send(text: string, ...values: string[]): Promise<unknown[]> {
    return await this.#sql.unsafe(text, values, { prepare: true }).execute();
  }

  /** Returns a view that reports each statement, and gives savepoints such a view too. */
  #viewOf(sql: Sql): Sql {
    const inView = (given: unknown) =>
      typeof given === 'function' ? (inner: Sql) => given(this.#viewOf(inner)) : given;
    const view = new Proxy(sql, {
      apply: (_, __, values) => {
        this.#note(values[0]?.raw ? values[0].join('?') : '');
        return sql(...values);
      },
      get: (_, name) => {
        const member = Reflect.get(sql, name);
        if (!['unsafe', 'file', 'batch', 'notify', 'savepoint', 'begin'].includes(String(name))) {
          return member;
        }
        return (...values: unknown[]) => {
          this.#note(name === 'file' ? undefined : name === 'unsafe' ? String(values[0]) : '');
          return member(...values.map(inView));
        };
      },
    });
    this.#scope.alias(view);
    return view;
  }

  /**
   * Follows the work's statements, because a failed or closed connection cannot tell whether one
   * of them has committed. The text of a file is not known.
   */
  #note(text: string | undefined): void {
    if (!this.#scope.isRunning) {
      return;
    }
    if (this.#isEnded) {
      throw this.#ended();
    }
    const script = new Script(text ?? '', false);
    this.#isUsed = true;
    this.#isEnded = script.hasCertainEnd;
    if (text === undefined || script.has('commit', 'rollback')) {
      this.#scope.outcome = 'unknown';
    }
  }

  #ended(options?: ErrorOptions): UnknownError {
    return new UnknownError(
      `lock ${this.#scope.lock}: a statement inside \`fenced\` may have ended the transaction, and ` +
        'with it the ticket: check the data, and use one block for each transaction, without ' +
        '`COMMIT` or `ROLLBACK`',
      options,
    );
  }
}
