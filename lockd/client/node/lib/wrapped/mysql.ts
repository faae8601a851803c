/**
 * Views of mysql2: of the module, a pool and a connection. The originals stay unchanged. The
 * objects of `mysql2/promise` are mysql2's own, made by `promise()` around a view.
 */

import type { EventEmitter } from 'node:events';
import { callDriver, isOrdinaryWork } from '../context.js';
import { InvalidArgument } from '../errors.js';
import { Script } from '../script.js';
import {
  call,
  gated,
  isOpenAfter,
  type MysqlCore,
  mysqlAccepted,
  presenting,
  promised,
  refuseEvents,
  stream,
  textOf,
  viewOf,
} from './mysql-calls.js';
import { executeReader, queryReader, unread, valuesReader } from './parameters.js';
import { refusalOfBegin, refusalOfContext, refusalOfStream, unsupported } from './refusing.js';
import { type Run, Session, type Wire } from './session.js';
import { addedMethods, type Method, memoized, moduleWith, overriding } from './views.js';

type Core = MysqlCore & EventEmitter & Record<'execute' | 'connect' | 'ping' | 'end', Method>;

/** A pool, a cluster of pools, or a cluster's namespace. */
interface Pool extends Partial<Record<'query' | 'execute' | 'promise' | 'of', Method>> {
  getConnection: Method;
  /** The pool that a pool of `mysql2/promise` wraps. */
  pool?: Pool;
}

interface Module {
  createConnection(...values: unknown[]): Core | Promise<{ connection: Core }>;
  createPool(...values: unknown[]): Pool;
  createPoolCluster(...values: unknown[]): Pool;
}

/** After these errors of a read-only server, mysql2's pool replaces the connection. */
const READ_ONLY = [1290, 1792, 1836];

/** The module's other ways to connect, which would bypass the views. */
const UNWRAPPED = ['createConnectionPromise', 'createPoolPromise', 'createPoolClusterPromise'];

export const mysqlModule = memoized((module: Module, isStrict): Module => {
  if ('createPoolPromise' in module && !Reflect.has(module, 'PoolCluster')) {
    throw unsupported('mysql2', 'PoolCluster', '2.3');
  }
  const createConnection = (...values: unknown[]) => {
    const made = callDriver(module.createConnection, values);
    return 'then' in made
      ? made.then((it) => connectionOf(it.connection, isStrict).promise())
      : connectionOf(made, isStrict);
  };
  const refuse = () => {
    throw new InvalidArgument('a wrapped mysql2 connects by `createConnection` or `createPool`');
  };
  const classes = ['Connection', 'Pool', 'PoolCluster'].filter((name) => name in module);
  return moduleWith(module, {
    ...Object.fromEntries(UNWRAPPED.map((name) => [name, refuse])),
    ...Object.fromEntries(
      classes.map((name) => [name, new Proxy(Reflect.get(module, name), { construct: refuse })]),
    ),
    createConnection,
    connect: createConnection,
    createPool: (...values: unknown[]) => mysqlPool(module.createPool(...values), isStrict),
    createPoolCluster: (...values: unknown[]) =>
      mysqlPool(module.createPoolCluster(...values), isStrict),
  });
});

export const mysqlPool = memoized((pool: Pool, isStrict): Pool => {
  if (pool.pool?.promise !== undefined) {
    return mysqlPool(pool.pool, isStrict).promise?.() as Pool;
  }
  if (pool.promise === undefined && (pool.of === undefined || 'Promise' in pool)) {
    throw new InvalidArgument('`fence` takes the pools of mysql2, and its clusters with callbacks');
  }
  return viewOfPool(pool, isStrict);
});

function viewOfPool(pool: Pool, isStrict: boolean): Pool {
  const statement = (name: 'query' | 'execute', method: Method): Method => {
    const send: Method = (...values) => sendOnPool(view, name, values);
    const run: Run = (text, sending) => {
      const script = new Script(text, true);
      const refusal = refusalOfContext(script, isStrict) ?? refusalOfBegin(script);
      return refusal ? Promise.reject(refusal) : sending();
    };
    // A pool's own `query` has no transaction.
    const refuse: Run = (text) =>
      Promise.reject(refusalOfContext(new Script(text, true), isStrict) ?? refusalOfStream());
    const streamed = (values: unknown[]) => stream(values, refuse, unread);
    const checked = gated(send, run, unread, name === 'query' ? streamed : refuseEvents);
    return (...values) =>
      isOrdinaryWork(isStrict) ? callDriver(method.bind(pool), values) : checked(...values);
  };
  const members = {
    getConnection(...values: unknown[]) {
      const done = values.pop() as Method;
      const lend = (error: unknown, core?: Core) =>
        done(error, core && connectionOf(core, isStrict));
      callDriver(pool.getConnection.bind(pool), [...values, lend]);
    },
    releaseConnection: (connection: Core) => connection.release?.(),
    query: pool.query && statement('query', pool.query),
    execute: pool.execute && statement('execute', pool.execute),
    promise:
      pool.promise && ((...values: unknown[]) => promised(pool.promise as Method, view, values)),
    of: pool.of && ((...values: unknown[]) => viewOfPool(pool.of?.(...values) as Pool, isStrict)),
  };
  const view: Pool = overriding(pool, members, addedMethods(pool, isStrict));
  return view;
}

function sendOnPool(pool: Pool, name: 'query' | 'execute', values: unknown[]): void {
  const done = values.pop() as Method;
  pool.getConnection((failure: unknown, connection: Core) => {
    if (failure) {
      return done(failure);
    }
    const finish = (error: unknown, ...result: unknown[]) => {
      connection[READ_ONLY.includes(Object(error).errno) ? 'destroy' : 'release']?.();
      done(error, ...result);
    };
    try {
      return connection[name](...values, finish);
    } catch (error) {
      // The driver has refused a parameter.
      return finish(error);
    }
  });
}

const connectionOf = memoized((core: Core, isStrict): Core => {
  const query = core.query.bind(core);
  const [session, readQuery] = [Session.of(wireOf(core, query)), queryReader(core)];
  const through =
    (method: Method, fixedText?: string): Method =>
    (...values) => {
      const text = fixedText ?? String(textOf(values[0]));
      if (session.letsPass(text, isStrict)) {
        return callDriver(method, values);
      }
      const isStream = !values.some((it) => typeof it === 'function');
      const run: Run = (_, send) =>
        session.run(text, send, { values: values[1], isStrict, isStream });
      const readOther = fixedText === undefined ? executeReader : valuesReader;
      const read = method === query ? readQuery : readOther;
      const streamed = () => (method === query ? stream(values, run, read, core) : refuseEvents());
      return gated(method, run, read, streamed)(...values);
    };
  const plain =
    (method: Method): Method =>
    (...values) =>
      callDriver(method.bind(core), values);
  const destroy = () => {
    session.noteClosed();
    plain(core.destroy)();
  };
  const release =
    core.release &&
    (() => session.release((isClean) => (isClean ? plain(core.release as Method)() : destroy())));
  const finish = (done: unknown) => () => {
    core.end(done);
    session.noteClosed();
  };
  // In a pool, `end` may only release the connection.
  const end = plain((done) =>
    release
      ? session.release((isClean) => {
          if (!isClean) {
            destroy();
          }
          core.end(done);
        })
      : session.afterStatements(finish(done)),
  );
  const members = {
    query: through(query),
    execute: through(core.execute.bind(core)),
    connect(done?: Method) {
      const shown = (result: unknown) => (result === core ? connectionOf(core, isStrict) : result);
      return plain(core.connect)(done && ((...results: unknown[]) => done(...results.map(shown))));
    },
    ping: plain(core.ping),
    ...{ release, end, destroy, close: destroy, [Symbol.dispose]: release ?? end },
  };
  return viewOf(core, members, through, addedMethods(core, isStrict, session)) as Core;
});

function wireOf(core: Core, query: Method): Wire {
  const send = (statement: unknown) => call(query, [statement]);
  return {
    isMysql: true,
    events: core,
    send,
    async present(tickets) {
      const result = await call(query, presenting(core, tickets));
      return { isAccepted: mysqlAccepted(result), isOpen: isOpenAfter(result) };
    },
    askScope: async () =>
      String((await send({ sql: 'SELECT @fence_scope', rowsAsArray: true, nestTables: false }))[0]),
    askIsOpen: async () => isOpenAfter(await send('DO 0')) === true,
    inspect: (result) => ({ isOpen: isOpenAfter(result as unknown[] | undefined) }),
    destroy: () => core.destroy(),
  };
}
