/** `show`: tickets that stay on a connection which the application owns. */

import { NO_GATEWAY, unsupported, Watch } from './drivers/driver.js';
import type { MysqlConnection, MysqlCore } from './drivers/mysql.js';
import { inTransaction, type PgClient, presentLocally } from './drivers/pg.js';
import { presentInRedis } from './drivers/redis.js';
import { literal, mysqlAccepted, presentInMysql } from './drivers/sql.js';
import { InvalidArgument } from './errors.js';
import { type Grant, ticketsOf } from './grant.js';
import { isRefusal, withoutTickets } from './refusals.js';

/** A connection of pg or mysql2, or a client of ioredis or redis; not a pool of them. */
export type Connection = Postgres | Mysql | MysqlOfCallbacks | Ioredis | Redis;

interface Postgres {
  escapeIdentifier(name: string): string;
  query(statement: string): Promise<unknown>;
}

interface Mysql {
  threadId: number;
  query(statement: string): Promise<unknown>;
}

interface MysqlOfCallbacks {
  threadId: number;
  promise(): Mysql;
}

interface Ioredis {
  isCluster: boolean;
  call(command: string, ...words: string[]): Promise<unknown>;
}

interface Redis {
  isReady: boolean;
  sendCommand(words: string[]): Promise<unknown>;
}

/** The gateway's limit for one connection. */
const TICKETS_MAX = 64;

/** A connection, as `show` needs it. */
interface Carrier {
  /** The same object for all wrappers of the connection. */
  key: object;
  /** Replaces the tickets. Returns whether a gateway accepted them. */
  present(tickets: string[]): Promise<boolean>;
  /** Replaces the tickets if that cannot disturb a transaction. */
  shrink(tickets: string[]): Promise<unknown>;
}

/** The locks that were shown on each connection and are not released. */
const shown = new WeakMap<object, Set<Grant>>();

/** Release functions of pg, and pools of mysql2, that already take tickets back. */
const hooked = new WeakSet<object>();

/** Connections that have caused a warning. */
const warned = new WeakSet<object>();

/** @internal */
export async function show(grant: Grant, connection: Connection): Promise<void> {
  const carrier = carrierOf(connection);
  grant.check();
  grant.expose();
  if (grant.tickets.length === 0) {
    return;
  }
  const grants = shown.get(carrier.key) ?? new Set();
  shown.set(carrier.key, grants);
  checkBeside(grant, grants);
  if (!grants.has(grant)) {
    grants.add(grant);
    grant.onRelease.add(() => {
      // Remove the released ticket from the connection: it will go stale, and would then block the
      // writes of the other locks. If the removal fails, those writes are refused, which is safe.
      if (grants.delete(grant) && grants.size > 0) {
        carrier.shrink(ticketsOf(grants)).catch(() => {});
      }
    });
  }
  const accepted = await carrier.present(ticketsOf(grants)).catch(async (error) => {
    grants.delete(grant);
    // A refusal also removes the tickets of the other locks.
    await (grants.size > 0 && carrier.shrink(ticketsOf(grants)).catch(() => {}));
    throw withoutTickets(error);
  });
  if (!accepted && !warned.has(carrier.key)) {
    warned.add(carrier.key);
    process.emitWarning(NO_GATEWAY, { code: 'LOCKD_NO_GATEWAY' });
  }
}

/** Refuses a ticket under which the holder of an older one could continue to write. */
function checkBeside(grant: Grant, others: Set<Grant>): void {
  const remedy = 'release that lock first, or use `fenced`, which takes a connection of its own';
  for (const other of others) {
    const isOlder = [...other.tokens].some(
      ([name, token]) => (grant.tokens.get(name) ?? token) !== token,
    );
    if (other !== grant && (isOlder || other.held.loss() !== null)) {
      throw new InvalidArgument(`the connection is in use for the lock ${other.name}: ${remedy}`);
    }
  }
  if (ticketsOf([...others, grant]).length > TICKETS_MAX && others.size > 0) {
    throw new InvalidArgument(
      `the connection is in use for other locks, and carries at most ${TICKETS_MAX} tickets: ` +
        'use `fenced`, which takes a connection of its own',
    );
  }
}

function carrierOf(connection: Connection): Carrier {
  if ('escapeIdentifier' in connection) {
    return postgres(connection as never);
  }
  if ('threadId' in connection) {
    return mysql(('promise' in connection ? connection.promise() : connection) as never);
  }
  if ('isCluster' in connection && !connection.isCluster) {
    return redis(connection, (...words) => connection.call(...words));
  }
  if ('isReady' in connection) {
    return redis(connection, (...words) => connection.sendCommand(words));
  }
  const kind = (connection as object).constructor.name;
  throw new TypeError(
    `a ${kind} is no connection of pg, mysql2, ioredis or redis: use \`fenced\`, or take one ` +
      'from the pool and pass that connection',
  );
}

function postgres(client: PgClient): Carrier {
  const set = (tickets: string[]) => client.query(`SET fence.ticket = ${literal(tickets)}`);
  return {
    key: client,
    async present(tickets) {
      resetOnRelease(client);
      if (inTransaction(client)) {
        return await presentLocally(client, tickets);
      }
      await set(tickets);
      // A gateway does not forward tickets, so a server that returns one was reached without a
      // gateway.
      const seen = await client.query("SELECT current_setting('fence.ticket', true)");
      return !JSON.stringify(seen.rows).includes('lk1.');
    },
    shrink: async (tickets) => inTransaction(client) || (await set(tickets)),
  };
}

/** pg's pool gives the client a new `release` at each checkout. */
function resetOnRelease(client: PgClient): void {
  const { release } = client;
  if (release === undefined || hooked.has(release)) {
    return;
  }
  let isReleased = false;
  client.release = (destroy) => {
    if (isReleased) {
      throw new Error('Release called on client which has already been released to the pool.');
    }
    isReleased = true;
    forget(client);
    if (destroy || inTransaction(client)) {
      return release(destroy || true);
    }
    // The pool listens for a client's errors only once the client is returned.
    const watch = new Watch(client);
    client.query('RESET fence.ticket').then(() => {
      watch.stop();
      release();
    }, release);
  };
  hooked.add(client.release);
}

function mysql(connection: MysqlConnection): Carrier {
  const set = (tickets: string[]) => connection.query(`SET @fence_ticket = ${literal(tickets)}`);
  return {
    key: connection.connection,
    async present(tickets) {
      resetInPool(connection.connection);
      // Only a transaction-scoped ticket reveals whether there is a gateway, and only it works
      // inside a transaction. Outside of one, the next statement replaces it with a session ticket.
      const accepted = mysqlAccepted(await connection.query(presentInMysql(tickets)));
      await set(tickets).catch((error) => {
        if (!(accepted && isRefusal(error, 'FN005'))) {
          throw error;
        }
      });
      return accepted;
    },
    // Inside a transaction the gateway refuses to change the session's tickets, without harm to the
    // transaction.
    shrink: set,
  };
}

/** mysql2's event `release` is skipped if a request waits, so this wraps the pool's method. */
function resetInPool({ _pool: pool, release: isPooled }: MysqlCore): void {
  if (isPooled && pool === undefined) {
    throw unsupported('mysql2', '_pool', '2.3');
  }
  if (!pool || hooked.has(pool)) {
    return;
  }
  hooked.add(pool);
  const release = pool.releaseConnection.bind(pool);
  pool.releaseConnection = (core) => {
    if (!forget(core) || !core._pool) {
      return release(core);
    }
    const reset = core.promise().query("SET @fence_ticket = ''");
    reset.then(
      () => release(core),
      () => core.destroy(),
    );
  };
}

function redis(key: object, send: Parameters<typeof presentInRedis>[0]): Carrier {
  const present = (tickets: string[]) => presentInRedis(send, tickets).then(() => true);
  return { key, present, shrink: present };
}

/** Returns whether tickets were shown on the connection. */
function forget(key: object): boolean {
  shown.get(key)?.clear();
  return shown.delete(key);
}
