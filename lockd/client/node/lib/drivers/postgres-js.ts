/**
 * Postgres.js. Version 3 keeps a transaction's `sql` bound to its pool slot after the connection
 * has closed, so late statements would run on the slot's next connection, under the tickets of
 * another holder. It also returns the connection to the pool as soon as no transaction is open. No
 * statement leaves here after either event.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import { InvalidArgument } from '../errors.js';
import { checkOptions } from '../options.js';
import {
  type Block,
  type Driver,
  type Method,
  type TransactionOptions,
  unsupported,
} from './driver.js';
import { Gate, type Link, type Run } from './gate.js';
import { Script } from './script.js';
import {
  alreadyInTransaction,
  beginning,
  modeOf,
  postgresAccepted,
  presentInPostgres,
} from './sql.js';
import { type Begin, finishPast, inCallback } from './transact.js';

export interface Sql {
  (...values: unknown[]): unknown;
  unsafe(text: string, values?: string[], options?: { prepare: boolean }): Promise<unknown>;
  begin(mode: string, body: (sql: Sql) => Promise<unknown>): Promise<unknown>;
  /** Missing in a transaction and on a reserved connection. */
  end?: unknown;
  /** Only in a transaction of version 4 or later. */
  rollback?: unknown;
}

/** A statement, which calls `handler` when it is first awaited. */
interface Query extends Promise<unknown> {
  strings: string[];
  handler(query: Query): void;
  reject(error: unknown): void;
  cursorFn?: unknown;
}

export function postgresJs(sql: Sql): Driver {
  if (sql.end === undefined) {
    throw alreadyInTransaction();
  }
  if (!('reserve' in sql)) {
    throw unsupported('Postgres.js', 'reserve', '3.4');
  }
  return {
    kind: 'builder',
    source: sql,
    async run(options, block) {
      checkOptions('fenced', options, ['isolationLevel']);
      return await transactInPostgresJs(sql, options, block);
    },
  };
}

/** `wrap` makes the object for the work from the transaction's `sql`. */
export async function transactInPostgresJs(
  sql: Sql,
  options: TransactionOptions,
  block: Block,
  wrap?: (view: object) => Promise<object>,
): Promise<unknown> {
  const mode = modeOf(options).replaceAll(',', '');
  const begin: Begin<Sql> = (body) => sql.begin(mode, body);
  return await inCallback(begin, (transaction, finished) => {
    if (!('handler' in transaction.unsafe(''))) {
      throw unsupported('Postgres.js', 'handler', '3.4');
    }
    const connection = new Connection(finished, transaction.rollback === undefined);
    // Without `prepare`, parameters cost a round trip. The pool's `prepare: false` takes precedence.
    const send = (text: string, values?: string[]) =>
      connection.whileOpen(() => transaction.unsafe(text, values, values && { prepare: true }));
    const link: Link = {
      isMysql: false,
      send,
      present: async (tickets) =>
        postgresAccepted(await send(presentInPostgres('$1'), [tickets.join(' ')])),
      inspect: (result) => ({ commands: commandsOf(result), isOpen: connection.isChained(result) }),
      confirm: () => connection.check(),
    };
    const gate = new Gate(link, block, beginning(options, false));
    const view = new Views(gate.run, connection, block).of(transaction, true);
    return {
      working: wrap
        ? wrap(view).then((it) => gate.perform({ connection: it }))
        : gate.perform({ connection: view, settle: pipelined }),
      async finish(end, commits) {
        await (commits || gate.drained().then(() => connection.settle()));
        await finishPast(gate, async () => connection.isAbandoned || (await end()), commits);
      },
    };
  });
}

/** Postgres.js runs the queries of an array that a transaction's function returns. */
function pipelined(returned: unknown): unknown {
  return Array.isArray(returned) ? Promise.all(returned) : returned;
}

/** Returns the command tags of a result, which is a list of results for several statements. */
function commandsOf(result: unknown): unknown[] {
  const results = Array.isArray(result) && Array.isArray(result[0]) ? result : [];
  return [result, ...results].map((it) => (it as { command?: string } | undefined)?.command);
}

/** Tracks whether the transaction still has its connection. */
class Connection {
  /** Whether the library has taken the connection back without ending its `begin`. */
  isAbandoned = false;
  readonly #isVersion3: boolean;
  /** The results of statements that have begun the next transaction. */
  readonly #chained = new WeakSet<object>();
  #closed: { error: unknown } | undefined;
  readonly #waiting = new Set<(error: unknown) => void>();

  constructor(finished: Promise<unknown>, isVersion3: boolean) {
    this.#isVersion3 = isVersion3;
    finished.catch((error) => {
      this.#closed = { error };
      for (const reject of this.#waiting) {
        reject(error);
      }
    });
  }

  get isClosed(): boolean {
    return this.#closed !== undefined;
  }

  check(): void {
    if (this.#closed !== undefined) {
      throw this.#closed.error;
    }
  }

  isChained(result: unknown): true | undefined {
    return this.#chained.has(result as object) || undefined;
  }

  /** Sends a statement of the work by calling `handler`, and returns its result. */
  async execute(query: Query, handler: Query['handler']): Promise<unknown> {
    const { kind } = new Script(query.strings.join('?'), false);
    const chains = this.#isVersion3 && (kind === 'commit' || kind === 'rollback');
    if (chains) {
      query.strings = [`${kind} and chain`];
    }
    handler(query);
    // The promise of a cursor in `for await` never settles.
    if (query.cursorFn) {
      return undefined;
    }
    const result: unknown = await Promise.prototype.then.call(query, undefined, (error) => {
      this.#abandonIf(chains);
      throw error;
    });
    if (chains) {
      this.#chained.add(result as object);
    }
    this.#abandonIf(this.#isVersion3 && !chains && commandsOf(result).includes('COMMIT'));
    return result;
  }

  #abandonIf(hasEnded: boolean): void {
    if (hasEnded) {
      const text =
        'Postgres.js 3 has returned the connection to its pool, because the block has ended its ' +
        'transaction: continue in another `fenced` block';
      this.isAbandoned = true;
      this.#closed ??= { error: new InvalidArgument(text) };
    }
  }

  /** Waits for the close event of a socket that has just failed a statement. */
  async settle(): Promise<void> {
    await sleep(1);
  }

  /** Runs `send` unless the connection has closed, and rejects as soon as it closes. */
  async whileOpen<T>(send: () => Promise<T>): Promise<T> {
    this.check();
    return await new Promise((resolve, reject) => {
      this.#waiting.add(reject);
      send()
        .then(resolve, reject)
        .finally(() => this.#waiting.delete(reject));
    });
  }
}

/** Makes the views of a transaction's `sql`, and of the `sql` of each savepoint in it. */
class Views {
  readonly #run: Run;
  readonly #connection: Connection;
  readonly #block: Block;

  constructor(run: Run, connection: Connection, block: Block) {
    this.#run = run;
    this.#connection = connection;
    this.#block = block;
  }

  of(sql: Sql, isOutermost: boolean): Sql {
    const view = new Proxy(sql, {
      apply: (_, __, values) => this.#gated(sql(...values)),
      get: (_, name) => {
        const method = Reflect.get(sql, name) as Method | undefined;
        if (method === undefined) {
          return undefined;
        }
        if (name === 'unsafe' || name === 'file' || name === 'batch' || name === 'notify') {
          return (...values: unknown[]) =>
            name === 'notify' ? this.#send('', method, values) : this.#gated(method(...values));
        }
        if (name === 'rollback') {
          return () => this.#send(isOutermost ? 'ROLLBACK' : '', method, []);
        }
        if (name === 'savepoint' || name === 'begin') {
          return (...values: unknown[]) => this.#savepoint(method, values);
        }
        return method;
      },
    });
    this.#block.alias(view);
    return view;
  }

  #send(text: string, method: Method, values: unknown[]): Promise<unknown> {
    return this.#run(text, () => this.#connection.whileOpen(async () => await method(...values)));
  }

  #gated(made: unknown): unknown {
    if (!(made instanceof Promise && 'handler' in made)) {
      return made;
    }
    const query = made as Query;
    const { handler } = query;
    const send = () => this.#connection.execute(query, handler);
    const gated = () => {
      const sent = this.#run(query.strings.join('?'), () => this.#connection.whileOpen(send));
      sent.catch((error) => query.reject(error));
    };
    query.handler = Object.assign(gated, handler);
    return query;
  }

  async #savepoint(method: Method, values: unknown[]): Promise<unknown> {
    const given = values.at(-1);
    const isFunction = typeof given === 'function';
    const work = isFunction ? (given as Method) : (sql: Method) => sql(...values);
    const body = async (sql: Sql) => {
      try {
        return await pipelined(work(this.of(sql, false) as never));
      } finally {
        await this.#connection.settle();
        // Never return once the connection has closed. Postgres.js would then send `ROLLBACK TO`,
        // which crashes the process or reaches another caller's connection.
        await (this.#connection.isClosed ? new Promise(() => {}) : undefined);
      }
    };
    // Pass the gate first, which refuses a late savepoint or begins a transaction for it.
    await this.#run('', async () => {});
    const names = isFunction ? values.slice(0, -1) : [];
    const result = await this.#connection.whileOpen(async () => await method(...names, body));
    this.#connection.check();
    return result;
  }
}
