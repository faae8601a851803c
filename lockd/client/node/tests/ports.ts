/**
 * Ports that no other test takes, even while their server is down. As in
 * `testing/servers/src/ports.rs`, a process claims a block with a UDP socket on its first port.
 */

import { randomInt } from 'node:crypto';
import { createSocket, type Socket } from 'node:dgram';
import { once } from 'node:events';
import { createServer, type Server } from 'node:net';

const [PORTS_START, PORTS_END, BLOCK_PORTS] = [10_100, 15_000, 25];
const HOST = '127.0.0.1';

const claimed = claimPorts();

/** Returns a port of 127.0.0.1 that is free for TCP and UDP, and never the same one twice. */
export async function freePort(): Promise<number> {
  for (;;) {
    const { value: port, done } = await claimed.next();
    if (done) {
      throw new Error("the tests' ports are taken: run fewer suites at once");
    }
    const probes = [createServer().listen(port, HOST), createSocket('udp4').bind(port, HOST)];
    const bound = await Promise.all(probes.map(isBound));
    await Promise.all(probes.map((probe) => once(probe.close(), 'close')));
    if (bound.every(Boolean)) {
      return port;
    }
  }
}

async function* claimPorts(): AsyncGenerator<number, void> {
  const blocks = (PORTS_END - PORTS_START) / BLOCK_PORTS;
  const start = randomInt(blocks);
  for (let block = start; block < start + blocks; block++) {
    const first = PORTS_START + (block % blocks) * BLOCK_PORTS;
    if (await isBound(createSocket('udp4').bind(first, HOST).unref())) {
      yield* Array.from({ length: BLOCK_PORTS - 1 }, (_, at) => first + 1 + at);
    }
  }
}

function isBound(socket: Server | Socket): Promise<boolean> {
  return once(socket, 'listening').then(
    () => true,
    () => false,
  );
}
