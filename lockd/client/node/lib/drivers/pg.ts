/** node-postgres: a pool, or one client. */

import { checkOptions } from '../options.js';
import { captured, capturedStatement } from './captured.js';
import { type Driver, type Emitter, type Method, unsupported } from './driver.js';
import type { Report, Run } from './gate.js';
import { type Submittable, submit } from './pg-submittable.js';
import { alreadyInTransaction, postgresAccepted, presentInPostgres } from './sql.js';
import { type Checkout, overriding, transact } from './transact.js';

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

export function inTransaction(client: PgClient): boolean {
  return (client.getTransactionStatus?.() ?? 'I') !== 'I';
}

/** Every fenced transaction begins here, also that of a wrapped pool. */
export async function presentLocally(client: PgClient, tickets: string[], query = client.query) {
  if ('escapeIdentifier' in client && !Reflect.has(client, 'unref')) {
    throw unsupported('pg', 'unref', '8.7');
  }
  return postgresAccepted(await query.call(client, presentInPostgres('$1'), [tickets.join(' ')]));
}

export function pg(target: PgPool | PgClient): Driver {
  return {
    kind: 'plain',
    source: target,
    isSingle: !('totalCount' in target),
    async run(options, block) {
      checkOptions('fenced', options, ['isolationLevel']);
      return await transact(() => takeFromPg(target), { options, block, isMysql: false });
    },
  };
}

export async function takeFromPg(target: PgPool | PgClient): Promise<Checkout> {
  if ('totalCount' in target) {
    const client = await target.connect();
    return checkoutOfPg(client, (isClean) => client.release?.(!isClean));
  }
  // The two times are equal only in a transaction's first statement.
  const ask = () => target.query('SELECT 1 WHERE now() <> statement_timestamp()');
  if (target.getTransactionStatus ? inTransaction(target) : (await ask()).rows.length > 0) {
    throw alreadyInTransaction();
  }
  return checkoutOfPg(target, (isClean) => isClean || target.end().catch(() => {}), true);
}

export function checkoutOfPg(
  client: PgClient,
  release: Checkout['release'],
  isShared = false,
): Checkout {
  const query = client.query.bind(client);
  const methodsOf = (run: Run) => ({ query: gated(query as Method, run) });
  const link: Checkout['link'] = {
    isMysql: false,
    // The application may have bound `query` before the block replaced it.
    isOpaque: isShared,
    send: (text) => query(text),
    present: (tickets) => presentLocally(client, tickets, query),
    inspect: (result) => inspectPg(client, result),
  };
  const view = (run: Run) => overriding(client, methodsOf(run));
  return { connection: client, isShared, link, methodsOf, view, release };
}

export function inspectPg(client: PgClient, result: unknown): Report {
  return {
    isOpen: client.getTransactionStatus && inTransaction(client),
    commands: [result].flat().map((it) => (it as { command?: string } | undefined)?.command),
  };
}

/** Returns pg's `query`, in all its forms, with each statement passing through `run`. */
export function gated(query: Method, run: Run): Method {
  return (given, ...rest) => {
    const config = (typeof given === 'string' ? { text: given } : given) as Submittable | null;
    if (config == null) {
      return query(given, ...rest);
    }
    const callback = [...rest, config.callback].find((it) => typeof it === 'function');
    if ('submit' in (config as object)) {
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
    sent.then((result) => callback(null, result), callback as Method);
    return undefined;
  };
}
