/**
 * Follows the transaction of one SQL connection through the statements of a `fenced` block.
 *
 * A transaction can end before its block does: the work commits, MySQL commits before DDL, or the
 * server rolls back after a deadlock. Its tickets end with it, and the connection would continue in
 * autocommit mode. So after an end that the work asked for, the next statement begins a new fenced
 * transaction. After any other end, statements are refused, unless the work first rolls back.
 */

import { DefiniteError, InvalidArgument, type Outcome, UnknownError } from '../errors.js';
import { isDisconnection, isRefusal, isUnanswered, withoutTickets } from '../refusals.js';
import { type Block, blockEnded, requireGateway, type Unit } from './driver.js';
import { Script } from './script.js';
import { limitLockWaits } from './sql.js';

/** A connection's own calls, which bypass the gate. */
export interface Link {
  isMysql: boolean;
  /** Whether the work can use the transaction without the gate's knowledge. */
  isOpaque?: boolean;
  send(text: string): Promise<unknown>;
  /** Replaces the transaction's tickets. Returns whether a gateway accepted them. */
  present(tickets: string[]): Promise<boolean>;
  /** Returns what a statement's result shows of the transaction. */
  inspect(result: unknown): Report;
  /** Throws if the transaction is known to have failed. */
  confirm(): unknown;
}

export interface Report {
  /** Whether the connection is in a transaction; missing if the library does not tell. */
  isOpen?: boolean | undefined;
  /** PostgreSQL's command tags. */
  commands?: unknown[];
}

/** Ends a cursor or stream that the work has left open, and that blocks its connection. */
export type Stop = (hasFailed: boolean) => void;

/** Calls `send` when the statement with this text may run. */
export type Run = <T>(text: string, send: () => Promise<T>, stop?: Stop) => Promise<T>;

export class Gate {
  readonly #link: Link;
  readonly #block: Block;
  /** The statements that begin a transaction with the block's options. */
  readonly #begin: string[];

  /** `starting` lasts while the library sends its own `BEGIN`. */
  #state: 'starting' | 'open' | 'between' = 'starting';
  /** Whether the work has sent a statement in the open transaction. */
  #isUsed = false;
  /** Whether the work may have sent statements that bypass the gate. */
  #isBypassed: boolean;
  /** Whether the work has ended. */
  #isSealed = false;
  #isClosed = false;
  /** The presented tickets that no rollback to a savepoint can remove. */
  #firm: string[] = [];
  /** The error that ended the transaction. It is final once the work has tried to continue. */
  #failure: { cause: unknown; isFinal?: boolean } | undefined;
  #stop: Stop | undefined;
  /** The inquiry after the last failed statement. */
  #examining: Promise<void> | undefined;

  /** Resolves when all statements so far have finished. */
  #tail: Promise<unknown> = Promise.resolve();
  #pending = 0;
  /** The number of pending statements that later ones must wait for. */
  #barriers = 0;

  /** The error of the last commit. Libraries replace it if their rollback fails too. */
  commitError: unknown;

  constructor(link: Link, block: Block, begin: string[]) {
    this.#link = link;
    this.#block = block;
    this.#begin = begin;
    this.#isBypassed = link.isOpaque ?? false;
  }

  /** Presents the first tickets, performs the work with these objects, and returns its result. */
  async perform(unit: Pick<Unit, 'connection' | 'plain' | 'settle'>, hasBegun = true) {
    await this.#open(hasBegun ? [] : this.#begin);
    let result: unknown;
    let hasFailed = true;
    try {
      result = await this.#block.perform({
        ...unit,
        present: () => this.#enqueue(true, () => this.#extend()),
        hasTransaction: () => this.#state === 'open' || this.isBusy,
        isBusy: () => this.isBusy,
      });
      hasFailed = false;
    } finally {
      this.#isSealed = true;
      this.#stop?.(hasFailed);
    }
    await this.drained();
    this.#checkFailure();
    return result;
  }

  get isBusy(): boolean {
    return this.#pending > 0;
  }

  drained(): Promise<unknown> {
    return this.#tail.then(() => this.#examining);
  }

  readonly run: Run = (text, send, stop) => {
    const script = new Script(text, this.#link.isMysql);
    const { kind } = script;
    if (this.#isClosed || (this.#isSealed && kind !== 'commit' && kind !== 'rollback')) {
      return Promise.reject(blockEnded(this.#block.lock));
    }
    if (this.#state === 'starting') {
      return send();
    }
    // MySQL would run a statement in autocommit mode if a deadlock ended the one before it.
    const isBarrier =
      this.#link.isMysql || kind !== 'other' || this.#state !== 'open' || stop !== undefined;
    const sent = stop === undefined ? send : () => this.#stream(send, stop);
    return this.#enqueue(isBarrier, () => this.#execute(script, sent));
  };

  /** Records that the work has got an object whose statements bypass the gate. */
  touch(): void {
    this.#isBypassed = true;
    this.#isUsed = true;
  }

  /** Begins the next transaction now, if the last one has ended. */
  async resume(): Promise<void> {
    await this.#enqueue(
      true,
      async () => this.#state === 'between' && (await this.#open(this.#begin)),
    );
  }

  /** Refuses all further statements. Returns whether a transaction may still be open. */
  close(): boolean {
    this.#isClosed = true;
    return this.#state !== 'between';
  }

  #enqueue<T>(isBarrier: boolean, task: () => Promise<T>): Promise<T> {
    const blocks = isBarrier || this.#barriers > 0;
    const started = blocks && this.#pending > 0 ? this.#tail.then(task) : task();
    this.#pending += 1;
    this.#barriers += Number(blocks);
    const finish = () => {
      this.#pending -= 1;
      this.#barriers -= Number(blocks);
    };
    const [earlier, finished] = [this.#tail, started.then(finish, finish)];
    this.#tail = finished.then(() => earlier);
    // A new promise, so that Node.js still reports a rejection that the work does not handle.
    return started.then();
  }

  async #execute<T>(script: Script, send: () => Promise<T>): Promise<T> {
    const { kind } = script;
    if (this.#examining !== undefined) {
      await this.#examining;
    }
    if (this.#isClosed) {
      throw blockEnded(this.#block.lock);
    }
    if (kind === 'rollback') {
      const result = await send();
      this.#failure = this.#failure?.isFinal ? this.#failure : undefined;
      await this.#ended('rolled-back', result);
      return result;
    }
    this.#checkFailure();
    if (kind === 'table-lock') {
      throw new InvalidArgument(
        '`LOCK TABLES` would end the transaction of `fenced`: use `SELECT .. FOR UPDATE`',
      );
    }
    if (this.#state === 'between') {
      if (kind === 'begin' || kind === 'commit' || (kind === 'setup' && this.#link.isMysql)) {
        const result = await send();
        await (kind === 'begin' ? this.#open() : undefined);
        return result;
      }
      await this.#open(this.#begin);
    }
    if (kind === 'setup' && !this.#isUsed && !this.#link.isMysql) {
      // The tickets have taken the snapshot, which this statement must precede.
      await this.#link.send('ROLLBACK AND CHAIN');
      const result = await send();
      return await this.#open().then(() => result);
    }
    const commits = kind === 'commit' || (kind === 'begin' && this.#link.isMysql);
    return await (commits ? this.#commit(send) : this.#statement(script, send));
  }

  async #statement<T>(script: Script, send: () => Promise<T>): Promise<T> {
    if (script.kind === 'definition') {
      this.#block.check();
    }
    this.#isUsed = true;
    const result = await send().catch(async (cause) => {
      // An error hides the results of the earlier statements in the same text.
      if (script.effects.includes('commit')) {
        this.#block.doubt();
      }
      this.#examining = this.#examine(script, cause);
      // After a timeout the server is still busy, and the caller must not wait for it.
      await (isUnanswered(cause) ? undefined : this.#examining);
      throw cause;
    });
    const { isOpen, commands } = this.#link.inspect(result);
    if (commands?.includes('COMMIT') || (isOpen === false && this.#link.isMysql)) {
      await this.#ended('committed', result);
    } else if (!(isOpen ?? script.effects.at(-1) !== 'rollback')) {
      await this.#ended('rolled-back', result);
    }
    return result;
  }

  /** Finds out whether a failed statement has taken its transaction with it. */
  async #examine({ kind, effects }: Script, cause: unknown): Promise<void> {
    const ask = async () => this.#link.inspect(await this.#link.send('DO 0')).isOpen;
    // PostgreSQL keeps a failed transaction open, and reports the failure at the commit.
    const isOpen = this.#link.isMysql
      ? await ask().catch(() => undefined)
      : !isDisconnection(cause);
    if (kind === 'definition' && !isOpen) {
      await this.#ended(isOpen === false ? 'committed' : 'unknown');
    } else if (
      !isOpen &&
      (effects.includes('opaque') || effects.includes('ddl')) &&
      this.#link.isMysql
    ) {
      // A procedure, or DDL later in the text, may have committed before the error.
      this.#block.doubt();
    }
    const hasCommitted = kind === 'definition' && isOpen === false;
    if (isRefusal(cause, 'FN001') || !(isOpen || hasCommitted)) {
      this.#failure ??= { cause };
    }
  }

  async #commit<T>(send: () => Promise<T>): Promise<T> {
    let result: T;
    let isSent = false;
    try {
      await this.#link.confirm();
      this.#block.check();
      isSent = true;
      result = await send();
      if (this.#link.inspect(result).commands?.includes('ROLLBACK')) {
        throw new DefiniteError(
          `lock ${this.#block.lock}: the transaction was rolled back, because a statement in it ` +
            'failed: let that error leave the block, or put the statement in a savepoint',
        );
      }
    } catch (cause) {
      this.#failure = { cause };
      this.commitError = cause;
      if (isSent && !(cause instanceof DefiniteError) && isUnanswered(cause)) {
        await this.#block.ended('unknown');
        this.commitError = new UnknownError(
          `lock ${this.#block.lock}: the server did not answer the commit, which may or may ` +
            'not have happened: read the data before you repeat the work',
          { cause },
        );
      }
      throw this.commitError;
    }
    await this.#ended(this.#isUsed ? 'committed' : 'rolled-back', result);
    return result;
  }

  async #stream<T>(send: () => Promise<T>, stop: Stop): Promise<T> {
    if (this.#isSealed) {
      throw blockEnded(this.#block.lock);
    }
    this.#stop = stop;
    try {
      return await send();
    } finally {
      this.#stop = undefined;
    }
  }

  #checkFailure(): void {
    if (this.#failure !== undefined) {
      const { cause } = this.#failure;
      this.#failure.isFinal = true;
      if (this.commitError instanceof UnknownError) {
        throw this.commitError;
      }
      throw new DefiniteError(
        `lock ${this.#block.lock}: the transaction was rolled back after an earlier error ` +
          `(${(cause as Error)?.message}): repeat the whole \`fenced\` block, not one statement`,
        { cause },
      );
    }
  }

  async #ended(outcome: Outcome, result?: unknown): Promise<void> {
    this.#state = 'between';
    await this.#block.ended(outcome);
    // The statement may have begun the next transaction, as `COMMIT AND CHAIN` does.
    if (result !== undefined && this.#link.inspect(result).isOpen) {
      await this.#open();
    }
  }

  /** Sends the statements that begin a transaction, if any, and presents the block's tickets. */
  async #open(begin: string[] = []): Promise<void> {
    this.#state = 'open';
    this.#isUsed = this.#isBypassed;
    try {
      // The wait for a connection may have been long.
      this.#block.checkLocks();
      for (const statement of begin) {
        await this.#link.send(statement);
      }
      this.#firm = this.#block.tickets();
      requireGateway(this.#firm.length === 0 || (await this.#link.present(this.#firm)));
      const limit = this.#block.lockWaitMsMax();
      if (limit !== undefined && !this.#link.isMysql) {
        await this.#link.send(limitLockWaits(limit));
      }
    } catch (cause) {
      this.#failure = { cause };
      throw withoutTickets(cause);
    }
  }

  /** Adds the tickets of a lock that has joined. */
  async #extend(): Promise<void> {
    this.#checkFailure();
    const tickets = this.#block.tickets();
    if (this.#state !== 'open' || tickets.every((it) => this.#firm.includes(it))) {
      return;
    }
    if (!this.#isUsed && !this.#link.isMysql) {
      // In PostgreSQL the first tickets have taken the snapshot, after which only READ COMMITTED
      // accepts more. The work has done nothing yet, so the transaction can begin again.
      await this.#link.send('ROLLBACK AND CHAIN');
      return await this.#open();
    }
    const accepted = await this.#link.present(tickets).catch((cause) => {
      throw withoutTickets(cause);
    });
    requireGateway(accepted);
    this.#firm = this.#link.isMysql ? tickets : this.#firm;
  }
}
