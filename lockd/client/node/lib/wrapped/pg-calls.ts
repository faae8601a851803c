/** The calls of a node-postgres client that a wrapped pool makes or intercepts. */

import { PRESENT_IN_POSTGRES, postgresAccepted } from '../presenting.js';
import type { Emitter } from '../watch.js';
import type { Reader } from './parameters.js';
import { unsupported } from './refusing.js';
import type { Report, Run } from './session.js';
import type { Method } from './views.js';

export interface PgClient extends Emitter {
  query(text: string, values?: string[]): Promise<{ command: string; rows: unknown[] }>;
  end(): Promise<void>;
  /** Missing in older versions. */
  getTransactionStatus?(): string | null;
  /** Present while the client is checked out of a pool. */
  release?(destroy?: unknown): void;
}

interface Config {
  text?: string;
  callback?: unknown;
}

export function inTransaction(client: PgClient): boolean {
  return (client.getTransactionStatus?.() ?? 'I') !== 'I';
}

/** Replaces the transaction's tickets. Returns whether a gateway accepted them. */
export async function presentLocally(client: PgClient, tickets: string[]): Promise<boolean> {
  if ('escapeIdentifier' in client && !Reflect.has(client, 'unref')) {
    throw unsupported('pg', 'unref', '8.7');
  }
  return postgresAccepted((await client.query(PRESENT_IN_POSTGRES, [tickets.join(' ')])).rows);
}

export function inspectPg(client: PgClient, result: unknown): Report {
  return {
    isOpen: client.getTransactionStatus && inTransaction(client),
    commands: [result].flat().map((it) => (it as { command?: string } | undefined)?.command),
  };
}

/** Returns pg's `query`, for texts and their options, with each statement passing through `run`. */
export function gated(query: Method, run: Run, read: Reader): Method {
  return (given, ...rest) => {
    const config = (typeof given === 'string' ? { text: given } : given) as Config | null;
    if (config == null) {
      return query(given, ...rest);
    }
    const callback = [...rest, config.callback].find((it) => typeof it === 'function');
    const own = read([given, typeof rest[0] === 'function' ? undefined : rest[0]]);
    const sent = run(config.text ?? '', () => query(...own()) as Promise<unknown>);
    if (callback === undefined) {
      return sent;
    }
    sent.then((result) => callback(null, result), callback as Method);
    return undefined;
  };
}
