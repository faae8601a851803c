/** node-postgres: a pool, or one client. */

import { captured, capturedStatement } from './captured.js';
import { type Block, type Driver, type Emitter, Watch } from './driver.js';
import type { Report, Run } from './gate.js';
import {
  alreadyInTransaction,
  checkPlainOptions,
  postgresAccepted,
  presentInPostgres,
} from './sql.js';
import { type Checkout, overriding, reserve, transact } from './transact.js';

export interface PgClient extends Emitter {
  query(text: string, values?: string[]): Promise<{ command: string; rows: unknown[] }>;
  end(): Promise<void>;
  /** Missing in older versions. */
  getTransactionStatus?(): string | null;
  /** Present while the client is checked out of a pool. */
  release?(destroy?: unknown): void;
}

export interface PgPool {
  totalCount: number;
  connect(): Promise<PgClient>;
}

/** A query that writes its own messages, such as a cursor or a stream. */
interface Submittable {
  text?: string;
  callback?: unknown;
  /** The cursor inside a stream of pg-query-stream. */
  cursor?: Submittable;
  handleError(error: unknown, ...rest: unknown[]): void;
  handleReadyForQuery(...values: unknown[]): void;
  close?(done: () => void): void;
  destroy?(): void;
}

type Query = (...values: unknown[]) => unknown;

export function inTransaction(client: PgClient): boolean {
  return (client.getTransactionStatus?.() ?? 'I') !== 'I';
}

export async function presentLocally(
  client: Pick<PgClient, 'query'>,
  tickets: string[],
): Promise<boolean> {
  const { rows } = await client.query(presentInPostgres('$1'), [tickets.join(' ')]);
  return postgresAccepted(rows);
}

export function pg(target: PgPool | PgClient): Driver {
  return {
    wrappable: true,
    transactional: true,
    source: target,
    isSingle: !('totalCount' in target),
    async run(options, block) {
      checkPlainOptions(options);
      return await transact(() => takeFromPg(target, block), { options, block, isMysql: false });
    },
  };
}

export async function takeFromPg(target: PgPool | PgClient, block: Block): Promise<Checkout> {
  if ('totalCount' in target) {
    const client = await target.connect();
    return checkoutOfPg(client, (isClean) => client.release?.(!isClean));
  }
  // The two times are equal only in a transaction's first statement.
  const ask = () => target.query('SELECT 1 WHERE now() <> statement_timestamp()');
  if (target.getTransactionStatus ? inTransaction(target) : (await ask()).rows.length > 0) {
    throw alreadyInTransaction();
  }
  return checkoutOfPg(target, (isClean) => isClean || target.end().catch(() => {}), block);
}

/** `sharedWith` is the block if the application can reach the client by another way. */
export function checkoutOfPg(
  client: PgClient,
  giveBack: (isClean: boolean) => unknown,
  sharedWith?: Block,
): Checkout {
  const watch = new Watch(client);
  const query = client.query.bind(client);
  const methodsOf = (run: Run) => ({ query: gated(query as Query, run) });
  let restore: (() => void) | undefined;
  return {
    link: {
      isMysql: false,
      // The application may have bound `query` before the block replaced it.
      isOpaque: sharedWith !== undefined,
      send: (text) => query(text),
      present: (tickets) => presentLocally({ query }, tickets),
      inspect: (result) => inspectPg(client, result),
      confirm: () => watch.check(),
    },
    view(run) {
      restore = sharedWith && reserve(client, sharedWith, run, methodsOf);
      return overriding(client, methodsOf(run));
    },
    release(isClean) {
      restore?.();
      giveBack(isClean);
      if (isClean) {
        watch.stop();
      }
    },
  };
}

export function inspectPg(client: PgClient, result: unknown): Report {
  return {
    isOpen: client.getTransactionStatus && inTransaction(client),
    commands: [result].flat().map((it) => (it as { command?: string } | undefined)?.command),
  };
}

/** Returns pg's `query`, in all its forms, with each statement passing through `run`. */
export function gated(query: Query, run: Run): Query {
  return (given, ...rest) => {
    const config = (typeof given === 'string' ? { text: given } : given) as Submittable | null;
    if (config == null) {
      return query(given, ...rest);
    }
    const callback = [...rest, config.callback].find((it) => typeof it === 'function');
    if ('submit' in config) {
      config.callback ??= callback;
      submit(config, query, run);
      return config;
    }
    const values = typeof rest[0] === 'function' ? undefined : captured(rest[0]);
    const own = capturedStatement(given);
    const sent = run(config.text ?? '', async () => await query(own, values));
    if (callback === undefined) {
      return sent;
    }
    sent.then((result) => callback(null, result), callback as Query);
    return undefined;
  };
}

/** Gives pg a view of the query, which reports success to `run` before the query learns of it. */
function submit(own: Submittable, query: Query, run: Run): void {
  const cursor = own.cursor ?? own;
  let isTold = false;
  const send = () =>
    new Promise((handleReadyForQuery, reject) => {
      // A cursor must see its error at once, or the server would wait for its Sync message.
      const handleError = (error: unknown, wire: unknown) => {
        isTold = true;
        reject(error);
        own.handleError(error, wire);
      };
      query(overriding(own, { handleReadyForQuery, handleError }));
    });
  const stop = (hasFailed: boolean) => {
    if (cursor.close !== undefined) {
      cursor.close(() => {});
    } else if (hasFailed) {
      own.destroy?.();
    }
  };
  run(cursor.text ?? '', send, stop).then(
    (wire) => own.handleReadyForQuery(wire),
    (error) => isTold || own.handleError(error),
  );
}
