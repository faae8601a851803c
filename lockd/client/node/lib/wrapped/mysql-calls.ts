/** The calls of a mysql2 connection that a wrapped pool makes or intercepts. */

import { AsyncResource } from 'node:async_hooks';
import { EventEmitter } from 'node:events';
import { Readable, type ReadableOptions } from 'node:stream';
import { DefiniteError, InvalidArgument } from '../errors.js';
import type { Emitter } from '../watch.js';
import type { Reader } from './parameters.js';
import type { Run } from './session.js';
import { type Around, type Method, overriding } from './views.js';

/** A connection of `mysql2`, which each connection of `mysql2/promise` wraps. */
export interface MysqlCore extends Emitter {
  config: { queryFormat?: unknown };
  query: Method;
  format(sql: unknown, values: unknown, namedPlaceholders?: unknown): string;
  escape(value: string): string;
  prepare(options: unknown, done: (error: unknown, statement?: object) => void): unknown;
  promise(...values: unknown[]): object;
  pause(): void;
  resume(): void;
  destroy(): void;
  release?(): void;
}

const PRESENT = 'SET @fence_transaction_ticket = :tickets';

/** `SERVER_STATUS_IN_TRANS` of the protocol. */
const IN_TRANSACTION = 1;

/** Returns the arguments of `query`. Tracers fill in `?`, but record a named placeholder as it is. */
export function presenting(core: MysqlCore, tickets: string[]): [unknown, unknown?] {
  // Tickets consist of base64url and a dot, so they need no escaping.
  return core.config.queryFormat
    ? [`SET @fence_transaction_ticket = '${tickets.join(' ')}'`]
    : [{ sql: PRESENT, namedPlaceholders: true }, { tickets: tickets.join(' ') }];
}

/** A gateway reports the number of accepted locks as affected rows. A bare server reports 0. */
export function mysqlAccepted(result: unknown): boolean {
  const [header] = result as [{ affectedRows?: number }?];
  return (header?.affectedRows ?? 0) > 0;
}

/** `route` returns the replacement of a method that runs the statement `text`. */
export function viewOf(
  core: MysqlCore,
  methods: { query: Method },
  route: (method: Method, text: string) => Method,
  around: Around,
): MysqlCore {
  const through = (owner: object, name: string, text: string) =>
    route(Reflect.get(owner, name).bind(owner), text);
  const members = {
    ...methods,
    beginTransaction: (done: unknown) => methods.query('START TRANSACTION', done),
    commit: (done: unknown) => methods.query('COMMIT', done),
    rollback: (done: unknown) => methods.query('ROLLBACK', done),
    promise: (...values: unknown[]) => promised(core.promise, view, values),
    // These two roll the transaction back.
    reset: (...values: unknown[]) => through(core, 'reset', 'ROLLBACK')(...values),
    changeUser: (...values: unknown[]) => through(core, 'changeUser', 'ROLLBACK')(...values),
    // A prepared statement keeps its connection, which later carries another holder's tickets.
    prepare(options: unknown, done: Method) {
      const text = textOf(options);
      const prepared = (error: unknown, statement?: object) => {
        const execute = statement && through(statement, 'execute', text);
        done(error, statement && Object.create(statement, { execute: { value: execute } }));
      };
      return core.prepare(options, AsyncResource.bind(prepared));
    },
  };
  const view: MysqlCore = overriding(core, members, around);
  return view;
}

/** Returns the object of `mysql2/promise` around a view, and checks that it does not bypass it. */
export function promised(promise: Method, view: object, values: unknown[]): object {
  const made = Object(promise.apply(view, values));
  if ((made.pool ?? made.connection) !== view) {
    throw new DefiniteError(
      'the promises of this mysql2 would bypass the wrapped pool: connect with `lock.login(url)`',
    );
  }
  return made;
}

/** Only the result of a statement without rows has the server's status. */
export function isOpenAfter([rows, fields]: unknown[] = []): boolean | undefined {
  const isSeveral = Array.isArray(fields) && (fields[0] == null || Array.isArray(fields[0]));
  const header = isSeveral && Array.isArray(rows) ? rows.at(-1) : rows;
  const status = (header as { serverStatus?: unknown } | undefined)?.serverStatus;
  return typeof status === 'number' ? (status & IN_TRANSACTION) !== 0 : undefined;
}

/** Calls a method that takes a callback, and returns the rows and the fields. */
export function call(method: Method, values: unknown[]): Promise<unknown[]> {
  return new Promise((resolve, reject) => {
    method(...values, (error: unknown, ...result: unknown[]) =>
      error ? reject(error) : resolve(result),
    );
  });
}

export function gated(
  method: Method,
  run: Run,
  read: Reader,
  withoutCallback: (values: unknown[]) => unknown,
): Method {
  return (...values) => {
    const at = values.findIndex((it) => typeof it === 'function');
    if (at < 0) {
      return withoutCallback(values);
    }
    const [text, done] = [textOf(values[0]), values[at] as Method];
    const own = read(values.slice(0, at));
    // Stands in for mysql2's command, which does not exist until the statement is sent.
    const command = Object.assign(new EventEmitter(), { sql: text });
    run(text, () => call(method, own()))
      .then((it) => done(null, ...it), done)
      .finally(() => command.emit('end'));
    return command;
  };
}

export function textOf(statement: unknown): string {
  return typeof statement === 'string' ? statement : (Object(statement).sql ?? '');
}

export function refuseEvents(): never {
  throw new InvalidArgument(
    'outside of `withoutLocks`, this call needs a callback: only `query` with a text or ' +
      'options streams its rows as events',
  );
}

/**
 * Returns a stand-in for mysql2's command, which does not exist until the statement is sent. Without
 * `core`, `run` must refuse the statement.
 */
export function stream(given: unknown[], run: Run, read: Reader, core?: MysqlCore): EventEmitter {
  const [sql] = given;
  if (sql instanceof EventEmitter) {
    refuseEvents();
  }
  const own = read(given);
  const command: EventEmitter & { sql: string } = Object.assign(new EventEmitter(), {
    sql: textOf(sql),
    stream: (options?: ReadableOptions) => rowsOf(command, options, core),
  });
  const send = () =>
    new Promise<void>((resolve, reject) => {
      // A broken connection reports its error in place of the command.
      const finish = (error?: unknown) => {
        core?.off('error', finish);
        return error === undefined ? resolve() : reject(error);
      };
      const sent = core?.query(...own()) as EventEmitter;
      core?.on('error', finish);
      for (const event of ['fields', 'result']) {
        sent.on(event, (...results) => command.emit(event, ...results));
      }
      sent.on('error', finish).once('end', () => finish());
    });
  run(command.sql, send)
    .catch((error) => command.emit('error', error))
    .then(() => command.emit('end'));
  return command;
}

function rowsOf(command: EventEmitter, options?: ReadableOptions, core?: MysqlCore): Readable {
  let isPaused = false;
  const resume = () => {
    if (isPaused) {
      isPaused = false;
      core?.resume();
    }
  };
  const rows = new Readable({ ...options, objectMode: true, read: resume }).once('close', resume);
  command
    .on('fields', (...fields) => rows.emit('fields', ...fields))
    .on('result', (row, index) => {
      if (!rows.destroyed && !rows.push(row)) {
        isPaused = true;
        core?.pause();
      }
      rows.emit('result', row, index);
    })
    .on('error', (error) => rows.destroy(error))
    .on('end', () => rows.destroyed || rows.push(null));
  return rows;
}
