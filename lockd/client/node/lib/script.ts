/**
 * Classifies each statement of a text by its leading keywords. It never changes the text.
 *
 * `lockd/client/contract/statements.txt` defines the effects for all clients.
 */

/** `ticket` is a presentation of tickets by the application. */
export type Effect =
  | 'work'
  | 'setting'
  | 'begin'
  | 'commit'
  | 'rollback'
  | 'savepoint'
  | 'undo'
  | 'lock'
  | 'ddl'
  | 'mode'
  | 'opaque'
  | 'ticket';

/**
 * The meaning of a statement for a wrapped pool. `committing` is work that may commit the
 * transaction. `lock` is only PostgreSQL's, which must precede the snapshot that the tickets take.
 */
export type Step = Exclude<Effect, 'ddl' | 'mode' | 'opaque'> | 'committing';

/** The number of characters that are read of a statement, without its comments. */
const HEAD_MAX = 200;

/** The length of a prefix that has a statement's whole head, unless long comments come first. */
const PREFIX_LENGTH = 2 * HEAD_MAX;

/** The first match decides. Heads are in lower case, with single spaces. */
const COMMON: [RegExp, Effect][] = [
  [/^(commit|rollback) prepared\b/, 'work'],
  [/^rollback( work| transaction)? to\b/, 'undo'],
  [/^(rollback|abort)\b/, 'rollback'],
  [/^commit\b/, 'commit'],
  [/^(begin|start transaction)\b/, 'begin'],
  [/^savepoint\b/, 'savepoint'],
  [/^lock\b/, 'lock'],
  [/^(set|show|release|deallocate)\b|^select version\(\)( as \S+)?$/, 'setting'],
];

const OF_POSTGRES: [RegExp, Effect][] = [
  [/^(select set_config ?\( ?'|set local )fence\.ticket\b/, 'ticket'],
  [/^(end|prepare transaction)\b/, 'commit'],
  [/^(create|alter|drop|reindex|vacuum|cluster)\b/, 'ddl'],
  [/^(reset|discard|listen|unlisten|close)\b/, 'setting'],
  ...COMMON,
];

const OF_MYSQL: [RegExp, Effect][] = [
  [/^set @fence_transaction_ticket\b/, 'ticket'],
  [/^(create( or replace)?|drop) temporary\b/, 'work'],
  [/^(use|drop prepare)\b/, 'setting'],
  [/^(create|drop|alter|rename|truncate|grant|revoke|optimize|repair|check|flush)\b/, 'ddl'],
  [/^analyze( local| no_write_to_binlog)? tables?\b/, 'ddl'],
  [/^(begin not atomic|set (statement|password|default role))\b/, 'opaque'],
  // A function or subquery in `SET` may touch data.
  [/^set (.*\(|.{150})/, 'work'],
  [/^unlock\b|^set\b.*\bautocommit\b/, 'mode'],
  ...COMMON,
  [/^(select|with|values|table|insert|update|delete|replace|load (data|xml))\b|^\(|^$/, 'work'],
  [/^(do|analyze|explain|desc|describe|checksum|handler|prepare|xa)\b/, 'work'],
];

/** A whole statement that ends a transaction. A lone `END` may be a fragment of a `CASE`. */
const CERTAIN_END = /^(commit|rollback|abort)( work| transaction)?( and( no)? chain)?$/;

/** Semicolons, and the beginnings of comments and quoted text. */
const POSTGRES_MARK =
  /[;'"]|--|\/\*|(?<![\w$\x80-\uffff])(?:e'|\$(?:[a-z_\x80-\uffff][\w\x80-\uffff]*)?\$|begin\s+atomic\b)/gi;
const MYSQL_MARK = /[;'"`#]|--(?=\s)|\/\*(?!M?!)/g;

/**
 * The tokens that matter after a mark, if a search for the same mark would not find its end. A single
 * character or the end of a comment closes the mark.
 */
const POSTGRES_STOPS: Record<string, RegExp> = {
  "e'": /\\.|''?/gs,
  '--': /[\n\r]/g,
  '/*': /\/\*|\*\//g,
};
const MYSQL_STOPS: Record<string, RegExp> = {
  "'": /\\.|''?/gs,
  '"': /\\.|""?/gs,
  '--': /\n/g,
  '#': /\n/g,
  '/*': /\*\//g,
};

/**
 * A run of strings without escapes, and of the plain text before each, as in a bulk insert. The
 * bound limits the matcher's stack.
 */
const PLAIN_STRINGS = /(?:[^;'"`$#/-]*'[^'\\]*'(?!')){1,1000}/y;

/** The query of a health check. */
const PROBE = /^\s*select\s+1\s*(?:;\s*)?$/i;

export class Script {
  readonly #text: string;
  readonly heads: string[];
  readonly effects: Effect[];
  readonly steps: Step[];

  constructor(text: string, isMysql: boolean) {
    const [patterns, unknown] = isMysql
      ? [OF_MYSQL, 'opaque' as const]
      : [OF_POSTGRES, 'work' as const];
    this.#text = text;
    this.heads = headsOf(text, isMysql);
    this.effects = this.heads.map((head) => patterns.find(([it]) => it.test(head))?.[1] ?? unknown);
    this.steps = this.effects.map((it, at) => stepOf(it, this.heads[at] ?? '', isMysql));
    // MySQL's compound statements contain semicolons, so the server's status has to decide.
    if (isMysql && this.steps.length > 1 && this.has('work', 'committing')) {
      this.steps = ['committing'];
    }
  }

  /** Whether the text ends a transaction, and cannot be a fragment of another statement. */
  get hasCertainEnd(): boolean {
    return this.heads.some((head) => CERTAIN_END.test(head));
  }

  /** Whether the text touches no data, so that a strict pool runs it in any context. */
  get needsNoLock(): boolean {
    return this.hasOnly('begin', 'commit', 'rollback', 'undo', 'setting') || PROBE.test(this.#text);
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

function stepOf(effect: Effect, head: string, isMysql: boolean): Step {
  switch (effect) {
    case 'ddl':
    case 'opaque':
      return isMysql ? 'committing' : 'work';
    case 'lock':
      return isMysql ? 'committing' : 'lock';
    case 'begin':
      // The tickets must precede the snapshot.
      return isMysql && head.includes('snapshot') ? 'committing' : 'begin';
    case 'mode':
      // Pools reset their connections with these statements, so they run even after a loss.
      return 'setting';
    default:
      return effect;
  }
}

/** Returns at least one head, since a prepared statement of pg may come without its text. */
function headsOf(text: string, isMysql: boolean): string[] {
  if (text.length > PREFIX_LENGTH && !mayHaveSeveral(text)) {
    const [head = ''] = split(text.slice(0, PREFIX_LENGTH), isMysql);
    // A full head may have lost a space at each end.
    if (head.length >= HEAD_MAX - 2) {
      return [head];
    }
  }
  return split(text, isMysql);
}

/** Returns whether anything but blanks and semicolons follows the first semicolon. */
function mayHaveSeveral(text: string): boolean {
  const first = text.indexOf(';');
  return first >= 0 && /[^;\s]/.test(text.slice(first));
}

function split(text: string, isMysql: boolean): string[] {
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
  for (let at = 0; at < text.length && (at <= lastSemicolon || head.length < HEAD_MAX);) {
    // In a definition, the plain text may have a `BEGIN ATOMIC`.
    if (head.length === HEAD_MAX && !/^ ?create/i.test(head)) {
      PLAIN_STRINGS.lastIndex = at;
      at = PLAIN_STRINGS.test(text) ? PLAIN_STRINGS.lastIndex : at;
    }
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
  const stops = (isMysql ? MYSQL_STOPS : POSTGRES_STOPS)[mark.toLowerCase()];
  if (stops === undefined) {
    const closer = text.indexOf(mark, from);
    return closer < 0 ? text.length : closer + mark.length;
  }
  stops.lastIndex = from;
  for (let depth = 1; depth > 0;) {
    const stop = stops.exec(text)?.[0];
    if (stop === undefined) {
      return text.length;
    }
    depth += Number(stop === '/*') - Number(stop === '*/' || stop.length === 1);
  }
  return stops.lastIndex;
}
