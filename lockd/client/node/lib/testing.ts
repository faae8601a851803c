/**
 * A cell in the memory of the test's process. It needs no configuration, port or program.
 *
 *     await using cell = await startCell();
 *     const client = await cell.connect();
 *     const lock = await client.lock('orders/42');
 *     await cell.breakLock('orders/42'); // `lock.lost` aborts
 *
 * No gateway knows this cell, so wrapped pools and `fenced` present no tickets, and work directly
 * on a test database. They still refuse the work of a lost lock. That tests the client's check, and
 * not the database's fence.
 */

import { type Cell, type Settings, startCell as start } from './binding.js';
import { Client, SETTINGS } from './client.js';
import { checked, DefiniteError } from './errors.js';
import { Lock } from './lock.js';
import { checkOptions } from './options.js';

export async function startCell(): Promise<TestCell> {
  return new TestCell(checked(await start()));
}

export class TestCell {
  #cell: Cell | undefined;
  readonly #clients: Client[] = [];

  /** @internal */
  constructor(cell: Cell) {
    this.#cell = cell;
  }

  /** Connects a client with a session of its own, which is closed with the cell. */
  async connect(settings: Omit<Settings, 'config'> = {}): Promise<Client> {
    checkOptions('connect', settings, SETTINGS);
    const session = checked(await this.#running().connect(settings));
    const client = new Client({ session, isTestCell: true, kept: new Set() });
    this.#clients.push(client);
    return client;
  }

  /** Makes the holders lose a lock, as `lockd break` does. It is free once they release it. */
  async breakLock(name: string): Promise<void> {
    checked(await this.#running().breakLock(name));
    Lock.noticeLosses();
  }

  /** Moves the cell's clock ahead, so that a long `wait` or `atMost` ends without a real delay. */
  async advance(milliseconds: number): Promise<void> {
    checked(await this.#running().advance(milliseconds));
    Lock.noticeLosses();
  }

  async close(): Promise<void> {
    await Promise.all(this.#clients.splice(0).map((client) => client.close()));
    this.#cell = undefined;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  #running(): Cell {
    if (this.#cell === undefined) {
      throw new DefiniteError('the test cell is closed: start another with `startCell()`');
    }
    return this.#cell;
  }
}
