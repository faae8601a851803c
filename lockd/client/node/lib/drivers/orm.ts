/** knex, Drizzle and Prisma: the work runs in a transaction that the library has begun. */

import { setImmediate as nextTurn } from 'node:timers/promises';
import { isPromise } from 'node:util/types';
import { InvalidArgument } from '../errors.js';
import { type Block, type Driver, type TransactionOptions, unsupported } from './driver.js';
import { Gate, type Link } from './gate.js';
import { checkoutOfMysql, mysql, takeFromMysql } from './mysql.js';
import { checkoutOfPg, pg, takeFromPg } from './pg.js';
import { postgresJs, type Sql, transactInPostgresJs } from './postgres-js.js';
import { Script } from './script.js';
import {
  alreadyInTransaction,
  beginning,
  literal,
  mysqlAccepted,
  postgresAccepted,
  presentInMysql,
  presentInPostgres,
} from './sql.js';
import { type Begin, type Checkout, finishPast, inCallback, transact } from './transact.js';

export interface Knex {
  isTransaction?: boolean;
  client: {
    dialect: string;
    pool?: object;
    acquireConnection(): Promise<KnexConnection>;
    releaseConnection(connection: KnexConnection): unknown;
    destroyRawConnection(connection: KnexConnection): Promise<unknown>;
  };
  transaction: Begin<Knex>;
  executionPromise: Promise<unknown>;
  once(event: 'start', listener: () => void): unknown;
}

interface KnexConnection {
  /** Makes knex's pool discard the connection. */
  __knex__disposed?: unknown;
}

export interface Drizzle {
  dialect: { escapeName(name: string): string };
  session: { client?: object; transaction: Begin<Drizzle> };
  rollback?: unknown;
  execute(text: string): Promise<unknown>;
  transaction: Begin<Drizzle>;
}

export interface Prisma {
  $connect?: unknown;
  $queryRawUnsafe(text: string, ...values: string[]): Promise<unknown>;
  $transaction: Begin<Prisma>;
}

/** Sent before a commit, which PostgreSQL silently turns into a rollback after an error. */
const PROBE = 'SELECT 1';

/** Returns the connection below a transaction or savepoint of knex or Drizzle. */
export function connectionBelow(target: object): object | Promise<object> | undefined {
  const { isTransaction, client, rollback, session } = target as Partial<Knex & Drizzle>;
  return isTransaction ? client?.acquireConnection() : rollback ? session?.client : undefined;
}

export function knex(database: Knex): Driver {
  const { client } = database;
  if (database.isTransaction) {
    throw alreadyInTransaction();
  }
  if (!('fromRaw' in database)) {
    throw unsupported('knex', 'fromRaw', '1.0.1');
  }
  if (client.dialect !== 'postgresql' && client.dialect !== 'mysql') {
    throw new InvalidArgument(
      `\`fenced\` takes knex on PostgreSQL, MariaDB or MySQL, not on ${client.dialect}`,
    );
  }
  const isMysql = client.dialect === 'mysql';
  const take = async (): Promise<Checkout> => {
    const connection = await client.acquireConnection();
    const giveBack = (isClean: boolean) => {
      if (!isClean) {
        connection.__knex__disposed ??= 'its rollback failed';
        client.destroyRawConnection(connection).catch(() => {});
      }
      client.releaseConnection(connection);
    };
    return (isMysql ? checkoutOfMysql : checkoutOfPg)(connection as never, giveBack);
  };
  return orm({ source: client.pool ?? database }, (options, block) =>
    transact(
      take,
      { options, block, isMysql },
      (connection) => (body) =>
        database.transaction((it) => body(unitOfKnex(block, it)), { ...options, connection }),
    ),
  );
}

/**
 * knex leaves the commit to a function that returns no promise. `fenced` does so too, if the
 * function has started a query or taken `commit`; otherwise nothing would end the transaction.
 */
function unitOfKnex(block: Block, transaction: Knex) {
  let isInUse = false;
  transaction.once('start', () => {
    isInUse = true;
  });
  // knex settles a savepoint by an event, which hides from the async stack that the block waits.
  const enclosed = (body: (savepoint: Knex) => unknown) => (savepoint: Knex) => {
    const result = body(unitOfKnex(block, savepoint).connection);
    return isPromise(result) ? block.enclose(result) : result;
  };
  const connection: Knex = new Proxy(transaction, {
    get(_, name) {
      isInUse ||= name === 'commit' || name === 'rollback';
      return name === 'transaction' || name === 'savepoint'
        ? (body: never, options?: object) =>
            transaction.transaction(
              typeof body === 'function' ? (enclosed(body) as never) : body,
              options,
            )
        : Reflect.get(transaction, name);
    },
  });
  const settle = (returned: unknown, isOutermost: boolean) =>
    isOutermost && Object(returned).then === undefined
      ? nextTurn().then(() => (isInUse ? transaction.executionPromise : returned))
      : returned;
  return { connection, settle };
}

export function drizzle(database: Drizzle): Driver {
  if (database.rollback !== undefined) {
    throw alreadyInTransaction();
  }
  const isMysql = database.dialect.escapeName('a').startsWith('`');
  const below = database.session.client ?? {};
  // Drizzle's prepared statements keep the session's client, so it must be the block's view.
  const sessionOn = (client: object): Drizzle['session'] =>
    Object.create(database.session, { client: { value: client } });
  // Drizzle writes invalid SQL if the transaction options are an empty object.
  const given = (options: TransactionOptions) =>
    Object.keys(options).length > 0 ? options : undefined;

  if ('unsafe' in below) {
    const wrap = (view: object) =>
      new Promise<object>((resolve) => {
        const client = { begin: (body: (sql: object) => unknown) => body(view) };
        sessionOn(client).transaction(async (transaction) => resolve(transaction));
      });
    return orm(postgresJs(below as Sql), (options, block) =>
      transactInPostgresJs(below as Sql, options, block, wrap),
    );
  }
  const marks = isMysql ? ['getConnection', 'threadId'] : ['totalCount', 'escapeIdentifier'];
  if (marks.some((name) => name in below)) {
    const [driver, take] = isMysql ? [mysql, takeFromMysql] : [pg, takeFromPg];
    return orm(driver(below as never), (options, block) =>
      transact(
        () => take(below as never),
        { options, block, isMysql },
        (view) => (body) =>
          sessionOn(view).transaction((connection) => body({ connection }), given(options)),
      ),
    );
  }
  // With any other driver, the work's statements cannot be followed.
  return orm({ source: database }, async (options, block) => {
    const begin = beginning(options, isMysql);
    const transact: Begin<Drizzle> = (body) => database.transaction(body, given(options));
    return await inCallback(transact, (connection) => {
      const send = (text: string) => connection.execute(text);
      const present = async (tickets: string[]) =>
        isMysql
          ? mysqlAccepted(await send(presentInMysql(tickets)))
          : postgresAccepted(await send(presentInPostgres(literal(tickets))));
      const gate = new Gate({ ...probed(send, present), isMysql, isOpaque: true }, block, begin);
      return { working: gate.perform({ connection }), finish: finishPast.bind(null, gate) };
    });
  });
}

/** For PostgreSQL only: Prisma prepares each statement, and MySQL's tickets are plain text. */
export function prisma(database: Prisma): Driver {
  if (database.$connect === undefined) {
    throw alreadyInTransaction();
  }
  const provider = (database as { _activeProvider?: string })._activeProvider ?? 'postgresql';
  if (provider !== 'postgresql') {
    throw new InvalidArgument(`\`fenced\` supports Prisma with PostgreSQL, not with ${provider}`);
  }
  return orm({ source: database }, async (options, block) => {
    const begin = beginning(options, false);
    const transact: Begin<Prisma> = (body) => database.$transaction(body, options);
    return await inCallback(transact, (transaction) => {
      const send = async (text: string, ...values: string[]) =>
        await transaction.$queryRawUnsafe(text, ...values);
      const present = async (tickets: string[]) =>
        postgresAccepted(await send(presentInPostgres('$1'), tickets.join(' ')));
      const gate = new Gate(probed(send, present), block, begin);
      const working = gate.perform({ connection: viewOfPrisma(transaction, gate) });
      return { working, finish: finishPast.bind(null, gate) };
    });
  });
}

/** Prisma's statements bypass the gate, except for a raw `COMMIT` or `ROLLBACK`. */
function viewOfPrisma(transaction: Prisma, gate: Gate): Prisma {
  return new Proxy(transaction, {
    get(_, name) {
      const value: unknown = Reflect.get(transaction, name);
      if (value === undefined) {
        return undefined;
      }
      gate.touch();
      if (!/^\$(execute|query)Raw/.test(String(name))) {
        return value;
      }
      return (statement: string | string[] | { sql?: string }, ...rest: unknown[]) => {
        const call = () => Reflect.apply(value as never, transaction, [statement, ...rest]);
        const text = String((statement as { sql?: string })?.sql ?? statement);
        const { kind } = new Script(text, false);
        if (kind !== 'commit' && kind !== 'rollback') {
          return call();
        }
        const ended = gate.run(text, async () => await call());
        return ended.then((result) => gate.resume().then(() => result));
      };
    },
  });
}

/** Returns the link of a library that does not report the state of its transaction. */
function probed(send: Link['send'], present: Link['present']): Link {
  return { isMysql: false, send, present, inspect: () => ({}), confirm: () => send(PROBE) };
}

function orm(below: Pick<Driver, 'source' | 'isSingle'>, run: Driver['run']): Driver {
  return { ...below, kind: 'builder', run };
}
