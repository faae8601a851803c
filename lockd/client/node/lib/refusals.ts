/** Classifies the errors of database libraries, which wrap them in many ways. */

/** Limits the search, since causes can form a cycle. */
const DEPTH_MAX = 6;

/** The properties in which the supported libraries keep an inner error. */
const INNER = [
  'cause',
  'meta',
  'driverAdapterError',
  'driverError',
  'previousErrors',
  'replies',
  'errors',
];

/** A terminated session, or the follow-up errors of a stale transaction in PostgreSQL. */
const SUSPECT_CODES = ['57P01', '40001', '25P02'];

/** An interrupted Redis command, or TypeORM after the end of its idle connection. */
const SUSPECT_TEXT = /^UNBLOCKED|query runner (was )?already released/i;

const CLOSED_CODES = [
  ...['08000', '08003', '08006', '08007', '57P01', '57P02', '25P03'],
  ...['ECONNRESET', 'EPIPE', 'ETIMEDOUT', 'EHOSTUNREACH', 'PROTOCOL_CONNECTION_LOST', 'P1017'],
  ...['CONNECTION_CLOSED', 'CONNECTION_DESTROYED'],
];

/** A SQLSTATE, or a code by which Prisma or Postgres.js reports the server's refusal. */
const ANSWER = /^(?!P1)(?=.*\d)[\dA-Z]{5}$|^TRANSACTION_ROLLED_BACK$/;

export const TICKET = /lk1\.[\w-]{16,}/g;

/** MariaDB's `ER_CONNECTION_KILLED` and `ER_QUERY_INTERRUPTED`. */
const KILLED_NUMBERS = [1927, 1317];

const CLOSED_TEXT =
  /connection (terminated|is closed|lost)|not queryable|closed state|(socket|client is) closed/i;

type Fields = Record<string, unknown>;

/** Whether the gateway refused with this code, such as `FN001`. */
export function isRefusal(error: unknown, code: string): boolean {
  const text = new RegExp(`^FENCED ${code}|\\(${code}\\)$`);
  return some(error, (it) => hasCode(it, [code]) || text.test(String(it.message)));
}

export function isDisconnection(error: unknown): boolean {
  return some(
    error,
    (it) =>
      hasCode(it, CLOSED_CODES) ||
      KILLED_NUMBERS.includes(it.errno as number) ||
      CLOSED_TEXT.test(String(it.message)),
  );
}

/** Whether pg's `query_timeout` has expired. That error has no code. */
export function isReadTimeout(error: unknown): boolean {
  return Object(error).message === 'Query read timeout';
}

/** Whether the server may have executed the statement that failed with this error. */
export function isUnanswered(error: unknown): boolean {
  const isAnswer = (it: Fields) => codesOf(it).some((code) => ANSWER.test(code));
  return isDisconnection(error) || !some(error, isAnswer);
}

/** Removes the tickets from an error, in which libraries repeat the statement that failed. */
export function withoutTickets<T>(error: T, depth = 0): T {
  if (typeof error === 'object' && error !== null && depth <= DEPTH_MAX) {
    for (const name of Object.getOwnPropertyNames(error)) {
      const value: unknown = Reflect.get(error, name);
      if (typeof value === 'string') {
        Reflect.set(error, name, value.replace(TICKET, '<ticket>'));
      } else if (!ArrayBuffer.isView(value)) {
        withoutTickets(value, depth + 1);
      }
    }
  }
  return error;
}

/** Whether the fence may have caused the error. Only the state of the lock can confirm it. */
export function mayBeFencing(error: unknown): boolean {
  const isSuspect = (it: Fields) =>
    hasCode(it, SUSPECT_CODES) || SUSPECT_TEXT.test(String(it.message));
  return isDisconnection(error) || some(error, isSuspect);
}

function hasCode(error: Fields, codes: string[]): boolean {
  return codesOf(error).some((it) => codes.includes(it));
}

function codesOf(error: Fields): string[] {
  return [error.code, error.sqlState, error.originalCode].map(String);
}

function some(error: unknown, test: (error: Fields) => boolean, depth = 0): boolean {
  if (typeof error !== 'object' || error === null || depth > DEPTH_MAX) {
    return false;
  }
  const fields = error as Fields;
  const inner = Array.isArray(error) ? error : INNER.map((name) => fields[name]);
  return test(fields) || inner.some((it) => some(it, test, depth + 1));
}
