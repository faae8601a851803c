/** Reads the leading keywords of each statement in a text. It never changes the text. */

export type Step =
  | 'begin'
  | 'commit'
  | 'rollback'
  | 'savepoint'
  /** A rollback to a savepoint. */
  | 'undo'
  /** A statement that touches no data, such as those with which a pool sets up a connection. */
  | 'setting'
  /** PostgreSQL's `LOCK`, which must precede the snapshot that the tickets take. */
  | 'table-lock'
  /** A presentation of tickets by `fenced` or by the application. */
  | 'ticket'
  /** Work that may commit the transaction. */
  | 'committing'
  | 'work';

/** The number of characters that are read of a statement, without its comments. */
const HEAD_MAX = 200;

/** The first match decides. Heads are in lower case, with single spaces. */
const COMMON: [RegExp, Step][] = [
  [/^(commit|rollback) prepared\b/, 'work'],
  [/^rollback( work| transaction)? to\b/, 'undo'],
  [/^(rollback|abort)\b/, 'rollback'],
  [/^commit\b/, 'commit'],
  [/^(begin|start transaction)\b/, 'begin'],
  [/^savepoint\b/, 'savepoint'],
  [/^(set|show|release|deallocate)\b|^select version\(\)( as \S+)?$/, 'setting'],
];

const OF_POSTGRES: [RegExp, Step][] = [
  [/^(select set_config ?\( ?'|set local )fence\.ticket\b/, 'ticket'],
  [/^(end|prepare transaction)\b/, 'commit'],
  [/^lock\b/, 'table-lock'],
  [/^(reset|discard|listen|unlisten|close)\b/, 'setting'],
  ...COMMON,
];

const OF_MYSQL: [RegExp, Step][] = [
  [/^set @fence_transaction_ticket\b/, 'ticket'],
  [/^(create( or replace)?|drop) temporary\b/, 'work'],
  [/^(create|drop|alter|rename|truncate|analyze|optimize|check|repair|lock)\b/, 'committing'],
  [/^(call|execute|begin not atomic|set statement)\b|^\/\*/, 'committing'],
  // The tickets must precede the snapshot, and a function or subquery in `SET` may touch data.
  [/^start transaction .*snapshot/, 'committing'],
  [/^set (.*\(|.{150})/, 'work'],
  [/^(use|unlock)\b/, 'setting'],
  ...COMMON,
];

/** Semicolons, and the beginnings of comments and quoted text. */
const POSTGRES_MARK =
  /[;'"]|--|\/\*|(?<![\w$])(e'|\$([a-z_\P{ASCII}][\w\P{ASCII}]*)?\$)|\bbegin\s+atomic\b/giu;
const MYSQL_MARK = /[;'"`#]|--(?=\s)|\/\*(?!M?!)/g;

export class Script {
  readonly heads: string[];
  readonly steps: Step[];

  constructor(text: string, isMysql: boolean) {
    const patterns = isMysql ? OF_MYSQL : OF_POSTGRES;
    this.heads = headsOf(text, isMysql);
    this.steps = this.heads.map((head) => patterns.find(([it]) => it.test(head))?.[1] ?? 'work');
    // MySQL's compound statements contain semicolons, so the server's status has to decide.
    if (isMysql && this.steps.length > 1 && this.has('work', 'committing')) {
      this.steps = ['committing'];
    }
  }

  has(...steps: Step[]): boolean {
    return this.steps.some((it) => steps.includes(it));
  }

  hasOnly(...steps: Step[]): boolean {
    return this.steps.every((it) => steps.includes(it));
  }

  /** Whether the text leaves no transaction open, even if it fails. */
  get isPlainEnd(): boolean {
    const isOne = this.steps.length === 1;
    return isOne && this.has('commit', 'rollback') && !this.heads[0]?.includes('chain');
  }

  /** Whether MySQL's gateway certainly counts the text as a transaction, unlike `SELECT @a`. */
  get usesUpTickets(): boolean {
    return /^(insert|update|delete|replace)\b|^select [\w`*]/.test(this.heads[0] ?? '');
  }

  /** Whether work follows a statement that can end the tickets. */
  get outlivesTickets(): boolean {
    const end = this.steps.findIndex((it) => it === 'commit' || it === 'rollback');
    return (
      (end >= 0 && this.steps.includes('work', end)) ||
      (this.steps[0] === 'undo' && this.has('work'))
    );
  }
}

/** Returns at least one head, since a prepared statement of pg may come without its text. */
function headsOf(text: string, isMysql: boolean): string[] {
  const marks = isMysql ? MYSQL_MARK : POSTGRES_MARK;
  const lastSemicolon = text.lastIndexOf(';');
  const heads: string[] = [];
  let head = '';
  let isInBody = false;
  const append = (part: string) => {
    head = head.length < HEAD_MAX ? (head + part).replace(/\s+/g, ' ').slice(0, HEAD_MAX) : head;
  };
  const finish = () => {
    const words = head.trim().toLowerCase();
    // The `END` of a function's `BEGIN ATOMIC` is no commit.
    if (isInBody && words === 'end') {
      isInBody = false;
    } else if (words !== '') {
      heads.push(words);
    }
    head = '';
  };
  for (let at = 0; at < text.length && (at <= lastSemicolon || head.length < HEAD_MAX); ) {
    marks.lastIndex = at;
    const { 0: mark = ';', index = text.length } = marks.exec(text) ?? ({} as RegExpExecArray);
    append(text.slice(at, index));
    at = index + mark.length;
    if (mark === ';') {
      finish();
    } else if (/^b/i.test(mark)) {
      isInBody = true;
    } else {
      at = endOf(mark, text, at, isMysql);
      append(/^[-/#]/.test(mark) ? ' ' : text.slice(index, at));
    }
  }
  finish();
  return heads.length > 0 ? heads : [''];
}

/** Returns the position after the comment or quoted text that `mark` has opened. */
function endOf(mark: string, text: string, from: number, isMysql: boolean): number {
  const isEscapeString = /^e'/i.test(mark);
  const closer = isEscapeString ? "'" : ({ '--': '\n', '#': '\n', '/*': '*/' }[mark] ?? mark);
  const hasEscapes = isEscapeString || (isMysql && (mark === "'" || mark === '"'));
  for (let at = from, depth = 1; at < text.length; at++) {
    if (hasEscapes && (text[at] === '\\' || text.startsWith(closer + closer, at))) {
      at += 1;
    } else if (mark === '/*' && !isMysql && text.startsWith(mark, at)) {
      depth += 1;
      at += 1;
    } else if (text.startsWith(closer, at)) {
      if (--depth === 0) {
        return at + closer.length;
      }
      at += 1;
    }
  }
  return text.length;
}
