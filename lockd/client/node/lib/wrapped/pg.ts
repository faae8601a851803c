/** Views of node-postgres: of the module, a pool and a client. The originals stay unchanged. */

import type { EventEmitter } from 'node:events';
import { callDriver, isOrdinaryWork, lackOfLock, withCallersLocks } from '../context.js';
import { InvalidArgument } from '../errors.js';
import { isRefusal } from '../refusals.js';
import { Script } from '../script.js';
import { optionsOf, pgReader } from './parameters.js';
import { gated, inspectPg, inTransaction, type PgClient, presentLocally } from './pg-calls.js';
import { isSubmittable, submit, textOf } from './pg-streams.js';
import { refusalOfBegin, refusalOfContext, refusalOfStream } from './refusing.js';
import { type Run, Session, type Wire } from './session.js';
import { addedMethods, construct, type Method, memoized, moduleWith, overriding } from './views.js';

type Client = PgClient & EventEmitter & { connect: Method };
type Class<T> = new (options?: { Client?: unknown }) => T;

interface Pool {
  connect(...values: unknown[]): Promise<Client>;
  query: Method;
}

interface Module {
  Client: Class<Client>;
  Pool: Class<Pool>;
  native?: Module | null;
}

const ADDERS = ['on', 'once', 'addListener', 'prependListener', 'prependOnceListener'] as const;

/** The application's function behind each listener that is bound to locks. */
const originals = new WeakMap<object, Method>();

const clientClass = memoized((original: Class<Client>, isStrict): Class<Client> => {
  const Client: Class<Client> = new Proxy(original, {
    construct(target, values, subclass) {
      if (values[0]?.Client === Client) {
        throw new InvalidArgument("a plain pool loses its callers' locks: use `fence(pool)`");
      }
      return pgClient(construct(target, values, subclass), isStrict);
    },
  });
  return Client;
});

export const pgModule = memoized((module: Module, isStrict): Module => {
  return moduleWith(module, {
    Client: clientClass(module.Client, isStrict),
    Pool: new Proxy(module.Pool, {
      construct: (...values) => pgPool(construct(...values), isStrict),
    }),
    get native() {
      return module.native && pgModule(module.native, isStrict);
    },
  });
});

export const pgPool = memoized((pool: Pool, isStrict): Pool => {
  const take = (...values: unknown[]) => callDriver(pool.connect.bind(pool), values);
  const connect = (callback?: Method) =>
    callback === undefined
      ? take().then((client) => pgClient(client, isStrict))
      : take((error: unknown, client: Client | undefined, release: unknown) => {
          const view = client && pgClient(client, isStrict);
          callback(error, view, view?.release ?? release);
        });
  const queryUnlessRefused = async (given: unknown, values: unknown) => {
    const script = new Script(textOf(given), false);
    const refusal =
      refusalOfContext(script, isStrict) ??
      (isSubmittable(given) ? refusalOfStream() : refusalOfBegin(script));
    if (refusal !== undefined) {
      throw refusal;
    }
    const client = await connect();
    return await new Promise((resolve, reject) => {
      (client.query as Method)(optionsOf(given), values, (error: unknown, result: unknown) => {
        client.release?.(error);
        return error ? reject(error) : resolve(result);
      });
    });
  };
  const query = (given: unknown, ...rest: unknown[]) => {
    if (isOrdinaryWork(isStrict) || given == null || typeof given === 'function') {
      return callDriver(pool.query.bind(pool), [given, ...rest]);
    }
    const callback = rest.find((it) => typeof it === 'function') as Method | undefined;
    const sent = queryUnlessRefused(given, rest[0] === callback ? undefined : rest[0]);
    return callback ? void sent.then((result) => callback(undefined, result), callback) : sent;
  };
  // The pool's undocumented `Client` would make connections that are not fenced.
  return overriding(pool, { connect, query, Client: undefined }, addedMethods(pool, isStrict));
});

const pgClient = memoized((client: Client, isStrict): Client => {
  const send = client.query.bind(client) as Method;
  const [session, read] = [Session.of(wireOf(client)), pgReader(client)];
  const members = {
    ...listening(client, () => view),
    query(given: unknown, ...rest: unknown[]) {
      if (session.letsPass(textOf(given), isStrict)) {
        return callDriver(send, [given, ...rest]);
      }
      if (isSubmittable(given)) {
        return submit(given, rest, { send, session, isStrict });
      }
      const values = Array.isArray(rest[0]) ? rest[0] : Object(given).values;
      const options = { values, isStrict };
      const run: Run = (text, sending) => session.run(text, sending, options);
      return gated(send, run, read)(given, ...rest);
    },
    connect(...values: unknown[]) {
      const shown = (result: unknown) => (result === client ? view : result);
      const [callback] = values as Method[];
      const done = callback && ((...results: unknown[]) => callback(...results.map(shown)));
      const connecting = callDriver(client.connect.bind(client), done ? [done] : []);
      return (connecting as Promise<unknown> | undefined)?.then(shown);
    },
    // The pool gives the client a new `release` at each checkout.
    get release() {
      const release = client.release as Method | undefined;
      const giveBack = (error: unknown) => callDriver(release as Method, [error]);
      return (
        release &&
        ((error: unknown) =>
          error ? giveBack(error) : session.release((isClean) => giveBack(isClean ? error : true)))
      );
    },
  };
  const view: Client = overriding(client, members, addedMethods(client, isStrict, session));
  return view;
});

/**
 * Returns the methods by which a listener inherits the context of a pooled client's borrower. Job
 * libraries start work on `notification`, and listen again on `error`. A client outside of a pool
 * may belong to an ORM's own pool, whose listeners serve all callers.
 */
function listening(client: Client, view: () => Client): object {
  const add = (name: (typeof ADDERS)[number]) => (event: string, listener: Method) => {
    const inherits = client.release !== undefined && lackOfLock(true) !== 'nothing';
    const added = inherits ? (withCallersLocks(listener.bind(view())) as Method) : listener;
    client[name](event, added);
    if (inherits) {
      originals.set(added, listener);
    }
    return view();
  };
  const off = (event: string, listener: Method) => {
    const all = client.listeners(event) as Method[];
    client.removeListener(event, all.findLast((it) => originals.get(it) === listener) ?? listener);
    return view();
  };
  return { ...Object.fromEntries(ADDERS.map((it) => [it, add(it)])), off, removeListener: off };
}

function wireOf(client: Client): Wire {
  return {
    isMysql: false,
    events: client,
    send: (text) => client.query(text),
    present: async (tickets) => ({ isAccepted: await presentLocally(client, tickets) }),
    async askScope() {
      const { rows } = await client.query('SHOW fence.scope');
      return String(Object.values(rows[0] ?? {})[0]);
    },
    askIsOpen: () => askIsOpen(client),
    inspect: (result) => inspectPg(client, result),
    destroy: () => void client.end().catch(() => {}),
  };
}

async function askIsOpen(client: Client): Promise<boolean> {
  if (client.getTransactionStatus !== undefined) {
    // The status is outdated while a statement is in flight, and just after an error.
    await client.query(';');
    return inTransaction(client);
  }
  return await client.query('SAVEPOINT lockd_probe; RELEASE lockd_probe').then(
    () => true,
    (error) => !isRefusal(error, '25P01') && (isRefusal(error, '25P02') || Promise.reject(error)),
  );
}
