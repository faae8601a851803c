/** The errors of a wrapped pool, each with its remedy. */

import { type Context, lackOfLock } from '../context.js';
import { DefiniteError, InvalidArgument, LockdError, NoGateway, NoLock } from '../errors.js';
import { type Grant, lossBehind } from '../grant.js';
import { NO_GATEWAY } from '../presenting.js';
import { isRefusal } from '../refusals.js';
import type { Script } from '../script.js';
import { outcomeOf, refusal } from './joined.js';

/** PostgreSQL's SQLSTATE for a statement that cannot run in a transaction block. */
const IN_TRANSACTION_BLOCK = '25001';

/** PostgreSQL's SQLSTATE for a procedure that commits inside a transaction block. */
const ENDS_TRANSACTION = '2D000';

/** A call of the application that has failed. */
interface Failed {
  script: Script;
  bound: Grant[];
  isSent?: boolean;
  /** Whether the statement ran in the wrapper's own transaction. */
  isShort: boolean;
}

/** Returns `NoLock` if the statement is neither in a lock's block nor in `withoutLocks`. */
export function refusalOfContext(
  script: Script,
  isStrict: boolean,
  context?: Context,
  joined?: ReadonlySet<Grant>,
): NoLock | undefined {
  const lack = script.needsNoLock ? undefined : lackOfLock(isStrict, context, joined);
  if (lack === undefined) {
    return undefined;
  }
  return new NoLock(
    lack === 'nothing'
      ? 'this statement has no lock, so the wrapped pool did not run it: if it belongs to a job, ' +
          "give it the job's lock with `lock.lend` (or `AsyncResource.bind` for a callback); if " +
          'it needs no lock, run it in `withoutLocks`; under `lockd lock --login`, wrap the pool ' +
          'with `{ strict: false }`'
      : `lock ${lack.name}: its block has ended, so the wrapped pool did not run this statement: ` +
          'if it belongs to the job, await it in the block, or use `lock.lend` and release later; ' +
          'if it needs no lock, start it in `withoutLocks` (in a shared queue, wrap each job in ' +
          '`AsyncResource.bind`)',
  );
}

/** Refuses a cursor or stream in autocommit, whose reader would miss a refused commit. */
export function refusalOfStream(): InvalidArgument {
  return new InvalidArgument(
    'under a lock, a cursor or stream needs a transaction, because it could hide a refused ' +
      'commit: take a connection and begin one, or connect with `lock.login(url)`',
  );
}

/** Refuses a transaction that a pool's own `query` would spread over several checkouts. */
export function refusalOfBegin(script: Script): Error | undefined {
  return script.has('begin') && !script.has('commit', 'rollback')
    ? new InvalidArgument(
        'outside of `withoutLocks`, take a connection from the pool to begin a transaction',
      )
    : undefined;
}

export function requireAccepted(isAccepted: boolean): void {
  if (!isAccepted) {
    throw new NoGateway(
      `${NO_GATEWAY}. If this is a replica, which may miss the previous holder's writes, read ` +
        'from the primary, or leave the locks with `withoutLocks`',
    );
  }
}

export function requireWholeTransactions(scope: unknown): void {
  if (scope !== 'transaction') {
    throw new NoGateway(
      'this gateway or its fence is too old to fence whole transactions, which a wrapped pool ' +
        'needs: upgrade the gateway, and run `gateway install`',
    );
  }
}

/** Reports a library that is too old. */
export function unsupported(library: string, member: string, lowest: string): DefiniteError {
  return new DefiniteError(`this ${library} has no \`${member}\`: lockd needs ${lowest} or later`);
}

export function unfenceable(what: string, options?: ErrorOptions): InvalidArgument {
  return new InvalidArgument(
    `${what} cannot be fenced by a wrapped pool: run it on a connection that logs in with ` +
      "`lock.login(url)`, or without the lock's protection in `withoutLocks`",
    options,
  );
}

/** Returns this package's error if the fence or the wrapper has caused the failure. */
export async function explain(call: Failed, cause: unknown, grants: Grant[]): Promise<unknown> {
  if (cause instanceof NoLock) {
    return cause;
  }
  const loss = cause instanceof LockdError ? undefined : await lossBehind(cause, grants);
  if (loss !== undefined) {
    return refusal(loss.grant, loss.reason, grants, { cause });
  }
  let error = cause;
  const ofGateway = call.script.has('committing') ? ['FN005'] : [];
  const codes = call.isShort ? [IN_TRANSACTION_BLOCK, ENDS_TRANSACTION] : ofGateway;
  if (call.isSent && codes.some((code) => isRefusal(cause, code))) {
    error = unfenceable(`this statement (${(cause as Error).message})`, { cause });
  } else if (!call.isSent && isRefusal(cause, 'FN005')) {
    const { message } = cause as Error;
    const reason = message.includes('snapshot')
      ? ", whose snapshot may lack the last holder's writes: take the lock before the " +
        "transaction's first read, or use READ COMMITTED"
      : `: ${message}`;
    const text = `lock ${call.bound.at(-1)?.name} cannot join this transaction${reason}`;
    error = new DefiniteError(text, { cause });
  }
  return error instanceof LockdError ? Object.assign(error, { outcome: outcomeOf(grants) }) : error;
}

/** Returns this package's error if an ORM has wrapped it in the error of a query. */
export function unwrapped(error: unknown): unknown {
  const { query, sql, cause, driverError, original } = Object(error) as Record<string, unknown>;
  const inner = driverError ?? original ?? cause;
  return (query ?? sql) !== undefined && inner instanceof LockdError ? inner : error;
}
