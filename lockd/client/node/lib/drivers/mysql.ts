/** mysql2: a pool or one connection, with callbacks or with promises. */

import { AsyncResource } from 'node:async_hooks';
import { EventEmitter, errorMonitor } from 'node:events';
import { InvalidArgument } from '../errors.js';
import { checkOptions } from '../options.js';
import { captured, capturedStatement } from './captured.js';
import type { Driver, Emitter, Method } from './driver.js';
import type { Run } from './gate.js';
import { alreadyInTransaction, mysqlAccepted, presentInMysql } from './sql.js';
import { type Around, type Checkout, overriding, transact } from './transact.js';

/** A connection of `mysql2/promise`. */
export interface MysqlConnection {
  connection: MysqlCore;
  query(text: string): Promise<[{ serverStatus: number }, unknown]>;
  release?(): void;
}

/** A connection of `mysql2`, which each connection of `mysql2/promise` wraps. */
export interface MysqlCore extends Emitter {
  config: { queryFormat?: unknown };
  query: Method;
  /** Missing in the older package `mysql`, which knex can use. */
  execute?: Method;
  prepare(options: unknown, done: (error: unknown, statement?: object) => void): unknown;
  promise(): MysqlConnection;
  resume(): void;
  destroy(): void;
  release?(): void;
  /** Set while the connection belongs to a pool. */
  _pool?: { releaseConnection(connection: MysqlCore): void } | null;
}

interface MysqlPool {
  /** The pool of `mysql2` that this pool of `mysql2/promise` wraps. */
  pool?: object;
  getConnection(): Promise<MysqlConnection>;
}

export type Mysql = MysqlPool | MysqlConnection | { promise(): MysqlPool | MysqlConnection };

/** A statement whose rows arrive as events. */
interface Command extends EventEmitter {
  sql: string;
}

export const PRESENT = 'SET @fence_transaction_ticket = :tickets';

/** `SERVER_STATUS_IN_TRANS` of the protocol. */
const IN_TRANSACTION = 1;

export function mysql(given: Mysql): Driver {
  const target = 'promise' in given ? given.promise() : given;
  const isPool = 'getConnection' in target;
  return {
    kind: 'plain',
    source: (isPool ? target.pool : target.connection) ?? target,
    isSingle: !isPool,
    async run(options, block) {
      checkOptions('fenced', options, ['isolationLevel']);
      return await transact(() => takeFromMysql(target), { options, block, isMysql: true });
    },
  };
}

/** Returns a checkout whose view has promises. */
export async function takeFromMysql(given: Mysql): Promise<Checkout> {
  const target = 'promise' in given ? given.promise() : given;
  const isPool = 'getConnection' in target;
  const connection = isPool ? await target.getConnection() : target;
  const core = connection?.connection;
  if (core?.promise === undefined) {
    if (isPool) {
      connection?.release?.();
    }
    throw new InvalidArgument(
      'for MariaDB and MySQL, `fenced` takes the objects of mysql2: pass its pool or connection',
    );
  }
  // `BEGIN` would silently commit the caller's transaction.
  if (!isPool && (await connection.query('DO 0'))[0].serverStatus & IN_TRANSACTION) {
    throw alreadyInTransaction();
  }
  const giveBack = (isClean: boolean) => (isClean ? isPool && core.release?.() : core.destroy());
  const checkout = checkoutOfMysql(core, giveBack, !isPool);
  const view = (run: Run) =>
    Object.create(connection, { connection: { value: checkout.view(run) } });
  return { ...checkout, view };
}

export function checkoutOfMysql(
  core: MysqlCore,
  release: Checkout['release'],
  isShared = false,
): Checkout {
  const [query, execute] = [core.query.bind(core), core.execute?.bind(core)];
  const methodsOf = (run: Run) => ({
    query: gated(query, run, (values) => stream(core, query, values, run)),
    execute: execute && gated(execute, run, refuseEvents),
  });
  const link: Checkout['link'] = {
    isMysql: true,
    send: (text) => call(query, [text]),
    present: async (tickets) => mysqlAccepted(await call(query, presenting(core, tickets))),
    inspect: (result) => ({ isOpen: isOpenAfter(result as unknown[] | undefined) }),
  };
  const view = (run: Run) =>
    viewOf(core, methodsOf(run), (method, text) =>
      gated(method, (_, send) => run(text, send), refuseEvents),
    );
  return { connection: core, isShared, link, methodsOf, view, release };
}

/** Returns the arguments of `query`. Tracers fill in `?`, but record a named placeholder as it is. */
export function presenting(core: MysqlCore, tickets: string[]): [unknown, unknown?] {
  return core.config.queryFormat || core.execute === undefined
    ? [presentInMysql(tickets)]
    : [{ sql: PRESENT, namedPlaceholders: true }, { tickets: tickets.join(' ') }];
}

/** `route` returns the replacement of a method that runs the statement `text`. */
export function viewOf(
  core: MysqlCore,
  methods: { query: Method },
  route: (method: Method, text: string) => Method,
  around?: Around,
): MysqlCore {
  const through = (owner: object, name: string, text: string) =>
    route(Reflect.get(owner, name).bind(owner), text);
  const members = {
    ...methods,
    beginTransaction: (done: unknown) => methods.query('START TRANSACTION', done),
    commit: (done: unknown) => methods.query('COMMIT', done),
    rollback: (done: unknown) => methods.query('ROLLBACK', done),
    promise: () => core.promise.call(view),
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
  withoutCallback: (values: unknown[]) => unknown,
): Method {
  return (...values) => {
    const at = values.findIndex((it) => typeof it === 'function');
    if (at < 0) {
      return withoutCallback(values);
    }
    const [text, done] = [textOf(values[0]), values[at] as Method];
    const copies = values
      .slice(0, at)
      .map((it, n) => (n === 0 && text ? capturedStatement(it) : captured(it)));
    // Stands in for mysql2's command, which does not exist until the statement is sent.
    const command = Object.assign(new EventEmitter(), { sql: text });
    run(text, () => call(method, copies))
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
    'under a lock, this call needs a callback: only `query` streams its rows as events',
  );
}

export function stream(
  core: MysqlCore,
  query: Method,
  [sql, values]: unknown[],
  run: Run,
): Command {
  const { createQuery } = core.constructor as unknown as { createQuery: Method };
  const isCommand = typeof sql === 'object' && sql !== null && 'emit' in sql;
  const create = () =>
    createQuery(capturedStatement(sql), captured(values), undefined, core.config);
  const command = (isCommand ? sql : create()) as Command;
  let isSent = false;
  const send = () =>
    new Promise<void>((resolve, reject) => {
      // A broken connection reports its error in place of the command.
      const finish = (error?: unknown) => {
        core.off('error', finish);
        return error === undefined ? resolve() : reject(error);
      };
      core.on('error', finish);
      command.once(errorMonitor, finish).once('end', () => finish());
      query(command);
      isSent = true;
    });
  // A stream that nobody reads has paused the connection.
  const stop = () => {
    command.removeAllListeners('result');
    core.resume();
  };
  run(command.sql, send, stop).catch((error) => {
    if (!isSent) {
      command.emit('error', error);
      command.emit('end');
    }
  });
  return command;
}
