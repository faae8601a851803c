/** node-postgres: a pool, or one client. */

import { type Block, type Driver, type Emitter, Watch } from './driver.js';
import type { Run } from './gate.js';
import { BeginWithTickets, type Wire } from './pg-begin.js';
import {
  alreadyInTransaction,
  checkPlainOptions,
  postgresAccepted,
  presentInPostgres,
} from './sql.js';
import { type Checkout, overriding, reserve, transact } from './transact.js';

export interface PgClient extends Emitter {
  query(text: string, values?: string[]): Promise<{ command: string; rows: unknown[] }>;
  query(own: BeginWithTickets, callback: BeginWithTickets['callback']): unknown;
  end(): Promise<void>;
  /** Missing in pg-native. */
  connection?: Partial<Wire>;
  /** Whether the client sends a query before the previous one is answered. */
  pipeline?: boolean;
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
      await transact(() => takeFromPg(target, block), { options, block, isMysql: false });
    },
  };
}

export async function takeFromPg(target: PgPool | PgClient, block: Block): Promise<Checkout> {
  if ('totalCount' in target) {
    const client = await target.connect();
    return checkoutOfPg(client, (isClean) => client.release?.(!isClean));
  }
  if (inTransaction(target)) {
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
  const direct = overriding(client, { query });
  const methodsOf = (run: Run) => ({ query: gated(query as Query, run) });
  let restore: (() => void) | undefined;
  return {
    link: {
      isMysql: false,
      // The application may have bound `query` before the block replaced it.
      isOpaque: sharedWith !== undefined,
      send: (text) => query(text),
      present: (tickets) => presentLocally({ query }, tickets),
      begin: (statement, tickets) => beginWith(direct, statement, tickets),
      inspect: (result) => ({
        isOpen: client.getTransactionStatus && inTransaction(client),
        commands: [result].flat().map((it) => (it as { command?: string } | undefined)?.command),
      }),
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

/** Returns pg's `query`, in all its forms, with each statement passing through `run`. */
function gated(query: Query, run: Run): Query {
  return (given, ...rest) => {
    const config = (typeof given === 'string' ? { text: given } : given) as Submittable | null;
    if (config == null) {
      return query(given, ...rest);
    }
    if ('submit' in config) {
      submit(config, () => query(config, ...rest), run);
      return config;
    }
    const callback = [...rest, config.callback].find((it) => typeof it === 'function');
    const values = typeof rest[0] === 'function' ? undefined : rest[0];
    // Tagged templates of other packages have `text` as a getter, which a copy would lose.
    const own = config.callback ? Object.create(config, { callback: {} }) : given;
    const sent = run(config.text ?? '', async () => await query(own, values));
    if (callback === undefined) {
      return sent;
    }
    sent.then((result) => callback(null, result), callback as Query);
    return undefined;
  };
}

function submit(own: Submittable, send: () => void, run: Run): void {
  const [fail, finish] = [own.handleError.bind(own), own.handleReadyForQuery.bind(own)];
  const cursor = own.cursor ?? own;
  let isSent = false;
  const sent = () =>
    new Promise<void>((resolve, reject) => {
      own.handleError = (error, ...rest) => {
        reject(error);
        fail(error, ...rest);
      };
      own.handleReadyForQuery = (...values) => {
        resolve();
        finish(...values);
      };
      send();
      isSent = true;
    });
  const stop = (hasFailed: boolean) => {
    if (cursor.close !== undefined) {
      cursor.close(() => {});
    } else if (hasFailed) {
      own.destroy?.();
    }
  };
  run(cursor.text ?? '', sent, stop).catch((error) => isSent || fail(error));
}

/** Begins a transaction, and returns whether a gateway has accepted its tickets. */
async function beginWith(client: PgClient, begin: string, tickets: string[]): Promise<boolean> {
  if (client.pipeline) {
    return (await Promise.all([client.query(begin), presentLocally(client, tickets)]))[1];
  }
  if (client.connection?.parse === undefined) {
    await client.query(begin);
    return await presentLocally(client, tickets);
  }
  return await new Promise((resolve, reject) => {
    client.query(new BeginWithTickets(begin, tickets), (error, rows) =>
      error === null ? resolve(postgresAccepted(rows)) : reject(error),
    );
  });
}
