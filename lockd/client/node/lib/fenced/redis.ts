/**
 * ioredis and node-redis. A ticket belongs to a connection there, and applications share one
 * client, so each block gets a copy of the client. The copy never reconnects, because the new
 * connection would have no ticket, and is closed when the block ends.
 */

import { AsyncResource } from 'node:async_hooks';
import { NoGateway } from '../errors.js';
import { checkOptions } from '../options.js';
import { NO_GATEWAY } from '../presenting.js';
import { isRefusal, withoutTickets } from '../refusals.js';
import { type Emitter, Watch } from '../watch.js';
import type { Driver, Scope } from './scope.js';

interface Ioredis extends Emitter {
  duplicate(options: object): Ioredis;
  connect(): Promise<unknown>;
  call(command: string, ...words: string[]): Promise<unknown>;
  disconnect(): void;
}

interface NodeRedis extends Emitter {
  isOpen: boolean;
  options?: { socket?: object };
  duplicate(options: object): NodeRedis;
  connect(): Promise<unknown>;
  sendCommand(words: string[]): Promise<unknown>;
  /** Replaces `disconnect` from version 5 on. */
  destroy?(): void;
  disconnect(): Promise<void>;
}

interface NodeRedisPool {
  execute(work: (client: NodeRedis) => Promise<unknown>): Promise<unknown>;
}

/** A block's own client, which is not connected yet. */
interface Copy {
  connection: Emitter & { connect(): Promise<unknown> };
  send(command: string, ...words: string[]): Promise<unknown>;
  close(): unknown;
}

export function ioredis(client: Ioredis): Driver {
  return copying(() => {
    const connection = client.duplicate({
      lazyConnect: true,
      retryStrategy: null,
      reconnectOnError: null,
    });
    return {
      connection,
      send: (...words) => connection.call(...words),
      close: () => connection.disconnect(),
    };
  });
}

export function nodeRedis(client: NodeRedis): Driver {
  return copying(() => {
    const connection = client.duplicate({
      socket: { ...client.options?.socket, reconnectStrategy: false },
      // A cached value may predate the last write of the previous holder.
      clientSideCache: undefined,
    });
    return {
      connection,
      send: (...words) => connection.sendCommand(words),
      close: () =>
        connection.isOpen && (connection.destroy ?? connection.disconnect).call(connection),
    };
  });
}

/** Occupies a client of the pool, so that the pool's size also limits the copies. */
export function nodeRedisPool(pool: NodeRedisPool): Driver {
  return {
    hasRollback: false,
    run: (scope, options) =>
      pool.execute(
        AsyncResource.bind((client: NodeRedis) => nodeRedis(client).run(scope, options)),
      ),
  };
}

function copying(duplicate: () => Copy): Driver {
  return {
    hasRollback: false,
    async run(scope, options) {
      checkOptions('fenced with Redis', options, []);
      const copy = duplicate();
      const watch = new Watch(copy.connection);
      try {
        await copy.connection.connect().catch((error) => {
          throw watch.error ?? error;
        });
        return await perform(copy, scope);
      } finally {
        await copy.close();
      }
    },
  };
}

async function perform(copy: Copy, scope: Scope): Promise<unknown> {
  let presented: string[] = [];
  const extend = async () => {
    const tickets = scope.tickets();
    if (tickets.some((it) => !presented.includes(it))) {
      await present(copy, tickets).catch(async (error) => {
        // A refusal also removes the tickets of the outer blocks.
        await (presented.length > 0 && present(copy, presented));
        throw error;
      });
      presented = tickets;
    }
  };
  scope.checkLocks();
  await extend();
  // Each command takes effect at once, so work that stops midway has had some effect.
  scope.outcome = 'unknown';
  const result = await scope.perform({ connection: copy.connection, present: extend });
  // A pipeline hides refusals in its result. Replies arrive in order, so if the tickets are still
  // accepted, no command was stale, including those that the block did not await.
  await (presented.length > 0 ? present(copy, presented) : copy.send('PING')).catch((error) => {
    scope.checkLocks();
    return isRefusal(error, 'FN001') ? Promise.reject(error) : copy.send('PING');
  });
  scope.checkLocks();
  return result;
}

async function present(copy: Copy, tickets: string[]): Promise<void> {
  try {
    await copy.send('FENCE', 'TICKET', ...tickets);
  } catch (error) {
    // The server's error is not attached as the cause, because its message repeats the tickets.
    if (/^ERR unknown command/.test(String((error as Error).message))) {
      throw new NoGateway(NO_GATEWAY);
    }
    throw withoutTickets(error);
  }
}
