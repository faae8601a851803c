/**
 * ioredis and node-redis. A ticket belongs to a connection there, and applications share one
 * client, so each block gets a copy of the client. The copy never reconnects, because the new
 * connection would have no ticket, and is closed when the block ends.
 */

import { AsyncResource } from 'node:async_hooks';
import { NoGateway } from '../errors.js';
import { checkOptions } from '../options.js';
import { isRefusal, withoutTickets } from '../refusals.js';
import { type Driver, type Emitter, NO_GATEWAY, unsupported, Watch } from './driver.js';

export interface Ioredis extends Emitter {
  status: string;
  options: { db?: number };
  /** Has the database that `select` chose. */
  condition?: { select: number } | null;
  /** The commands that `defineCommand` and `addBuiltinCommand` have added. */
  scriptsSet?: Record<string, { lua: string; numberOfKeys?: number; readOnly?: boolean }>;
  addedBuiltinSet?: Set<string>;
  defineCommand(name: string, definition: object): void;
  addBuiltinCommand(name: string): void;
  duplicate(options: object): Ioredis;
  connect(): Promise<unknown>;
  call(command: string, ...words: string[]): Promise<unknown>;
  disconnect(): void;
}

export interface NodeRedis extends Emitter {
  isOpen: boolean;
  options?: { socket?: object };
  duplicate(options: object): NodeRedis;
  connect(): Promise<unknown>;
  sendCommand(words: string[]): Promise<unknown>;
  /** Replaces `disconnect` from version 5 on. */
  destroy?(): void;
  disconnect(): Promise<void>;
}

export interface NodeRedisPool {
  execute(work: (client: NodeRedis) => Promise<unknown>): Promise<unknown>;
}

interface Copy {
  connection: Emitter & { connect(): Promise<unknown> };
  send: Send;
  close(): unknown;
}

type Send = (command: string, ...words: string[]) => Promise<unknown>;

export function ioredis(client: Ioredis): Driver {
  if (client.status === 'ready' && client.condition?.select === undefined) {
    throw unsupported('ioredis', 'condition.select', '4.28');
  }
  return copying(client, () => {
    const connection = client.duplicate({
      db: client.condition?.select ?? client.options.db ?? 0,
      lazyConnect: true,
      retryStrategy: null,
      reconnectOnError: null,
    });
    for (const [name, { lua, numberOfKeys, readOnly }] of Object.entries(client.scriptsSet ?? {})) {
      connection.defineCommand(name, { lua, numberOfKeys, readOnly });
    }
    for (const name of client.addedBuiltinSet ?? []) {
      connection.addBuiltinCommand(name);
    }
    return {
      connection,
      send: (...words) => connection.call(...words),
      close: () => connection.disconnect(),
    };
  });
}

export function nodeRedis(client: NodeRedis): Driver {
  return copying(client, () => {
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
    kind: 'redis',
    source: pool,
    run: (options, block) =>
      pool.execute(
        AsyncResource.bind((client: NodeRedis) => nodeRedis(client).run(options, block)),
      ),
  };
}

export async function presentInRedis(send: Send, tickets: string[]): Promise<void> {
  try {
    await send('FENCE', 'TICKET', ...tickets);
  } catch (error) {
    // The server's error is not attached as the cause, because its message repeats the tickets.
    if (/^ERR unknown command/.test(String((error as Error).message))) {
      throw new NoGateway(NO_GATEWAY);
    }
    throw withoutTickets(error);
  }
}

function copying(source: object, copy: () => Copy): Driver {
  return {
    kind: 'redis',
    source,
    async run(options, block) {
      checkOptions('fenced with Redis', options, []);
      const { connection, send, close } = copy();
      const watch = new Watch(connection);
      try {
        await connection.connect().catch((error) => {
          throw watch.error ?? error;
        });
        let shown: string[] = [];
        const present = async () => {
          const tickets = block.tickets();
          if (tickets.some((it) => !shown.includes(it))) {
            await presentInRedis(send, tickets).catch(async (error) => {
              // A refusal also removes the tickets of the outer blocks.
              await (shown.length > 0 && presentInRedis(send, shown));
              throw error;
            });
            shown = tickets;
          }
        };
        block.checkLocks();
        await present();
        const result = await block.perform({ connection, present, hasTransaction: () => true });
        // A pipeline hides refusals in its result. Replies arrive in order, so if the tickets are
        // still accepted, no command was stale, including those that the block did not await.
        await (shown.length > 0 ? presentInRedis(send, shown) : send('PING')).catch((error) => {
          block.checkLocks();
          return isRefusal(error, 'FN001') ? Promise.reject(error) : send('PING');
        });
        block.check();
        return result;
      } finally {
        await close();
      }
    },
  };
}
