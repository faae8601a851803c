/** Recognises the SQL statements that begin or end a transaction. */

export type Kind =
  | 'begin'
  | 'commit'
  | 'rollback'
  /** `SET TRANSACTION`, which precedes `BEGIN` in MySQL, and the first query in PostgreSQL. */
  | 'setup'
  /** A statement before which MySQL commits. */
  | 'definition'
  /** MySQL's `LOCK TABLES`, which commits, and whose locks the next `BEGIN` would release. */
  | 'table-lock'
  | 'other';

/** The number of characters that are read of a statement. */
const HEAD_MAX = 1000;

const COMMENT = /--[^\n]*|\/\*.*?\*\//gs;

/** Each pattern matches a statement in lower case, with single spaces and without comments. */
const COMMON: [RegExp, Kind][] = [
  [/^(commit|end)( work| transaction)?( and( no)? chain)?$/, 'commit'],
  [/^(rollback|abort)( work| transaction)?( and( no)? chain)?$/, 'rollback'],
  [/^(begin(?! not atomic)|start transaction)( [a-z ,]*)?$/, 'begin'],
  [/^set transaction [^;]*$/, 'setup'],
];

const OF_MYSQL: [RegExp, Kind][] = [
  ...COMMON,
  [/^lock tables? /, 'table-lock'],
  [/^(create(?! (or replace )?temporary)|drop(?! temporary)|alter|rename|truncate) /, 'definition'],
];

export function kindOf(text: string, isMysql: boolean): Kind {
  const head = text.slice(0, HEAD_MAX).replace(COMMENT, ' ').replace(/\s+/g, ' ');
  const words = head.replace(/; ?$/, '').trim().toLowerCase();
  return (isMysql ? OF_MYSQL : COMMON).find(([pattern]) => pattern.test(words))?.[1] ?? 'other';
}

/** Finds a `COMMIT` among statements. A match in quoted text only makes an outcome unknown. */
export function mayCommit(text: string): boolean {
  return /;\s*(commit\b|end\s+(work|transaction)\b|end[\s;]*$)/i.test(
    `;${text.replace(COMMENT, ' ')}`,
  );
}
