/** Counts the round trips between a client and a server. */

import { once } from 'node:events';
import { type AddressInfo, connect, createServer } from 'node:net';

/** Forwards a new port to `target`, and counts the requests that follow an answer. */
export async function countFlights(target: number): Promise<{ port: number; flights: number }> {
  const counter = { port: 0, flights: 0 };
  const server = createServer({ noDelay: true }, (near) => {
    const far = connect({ host: '127.0.0.1', port: target, noDelay: true });
    let isAnswered = true;
    near.on('data', () => {
      counter.flights += Number(isAnswered);
      isAnswered = false;
    });
    far.on('data', () => {
      isAnswered = true;
    });
    near.on('error', () => far.destroy()).pipe(far);
    far.on('error', () => near.destroy()).pipe(near);
  });
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  counter.port = (server.address() as AddressInfo).port;
  return counter;
}
