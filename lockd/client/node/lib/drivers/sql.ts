/** The SQL that `fenced` and `show` send. */

import { InvalidArgument } from '../errors.js';
import type { TransactionOptions } from './driver.js';

const LEVELS = ['read uncommitted', 'read committed', 'repeatable read', 'serializable'];

/** Returns the transaction's characteristics as SQL, from the options of any supported library. */
export function modeOf(options: TransactionOptions): string {
  // Prisma writes `ReadCommitted`.
  const level = options.isolationLevel?.replace(/(?<=[a-z])(?=[A-Z])/, ' ').toLowerCase();
  if (level !== undefined && !LEVELS.includes(level)) {
    throw new InvalidArgument(`\`isolationLevel\` must be one of: ${LEVELS.join(', ')}`);
  }
  const isReadOnly = options.readOnly === true || options.accessMode === 'read only';
  const parts = [level && `ISOLATION LEVEL ${level}`, isReadOnly && 'READ ONLY'];
  return [...parts, options.deferrable === true && 'DEFERRABLE'].filter(Boolean).join(', ');
}

/** Returns the statements that begin a transaction. */
export function beginning(options: TransactionOptions, isMysql: boolean): string[] {
  const mode = modeOf(options);
  if (mode === '') {
    return ['BEGIN'];
  }
  return isMysql ? [`SET TRANSACTION ${mode}`, 'BEGIN'] : [`BEGIN ${mode}`];
}

/** Tickets consist of base64url and a dot, so they need no escaping. */
export function literal(tickets: string[]): string {
  return `'${tickets.join(' ')}'`;
}

export function presentInPostgres(value: string): string {
  return `SELECT set_config('fence.ticket', ${value}, true) AS passes`;
}

/** A gateway replaces the tickets by an array of passes. A bare server returns them unchanged. */
export function postgresAccepted(result: unknown): boolean {
  // Some drivers return an object with rows, and others the rows themselves.
  const [row] = (result as { rows?: object[] }).rows ?? (result as object[]);
  return String(Object.values(row ?? {})[0]).startsWith('{');
}

/** Limits the waits of a PostgreSQL transaction for locks, unless the application has done so. */
export function limitLockWaits(milliseconds: number): string {
  const limit = `SELECT set_config('lock_timeout', '${milliseconds}', true)`;
  return `${limit} WHERE current_setting('lock_timeout') = '0'`;
}

export function presentInMysql(tickets: string[]): string {
  return `SET @fence_transaction_ticket = ${literal(tickets)}`;
}

/** A gateway reports the number of accepted locks as affected rows. A bare server reports 0. */
export function mysqlAccepted(result: unknown): boolean {
  const [header] = result as [{ affectedRows?: number }?];
  return (header?.affectedRows ?? 0) > 0;
}

export function alreadyInTransaction(): InvalidArgument {
  return new InvalidArgument(
    '`fenced` begins and commits a transaction, and this connection is already in one: pass the ' +
      'pool or the ORM instance, or end the transaction first',
  );
}
