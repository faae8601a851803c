/** Runs the programs of `lockd/client/contract`, directly or under `fenced`. */

import assert from 'node:assert/strict';
import { AsyncResource } from 'node:async_hooks';
import { once } from 'node:events';
import { type Client, type Lock, LockdError } from 'lockd';
import { breakLock } from '../cell.js';
import { type Library, reuse, type Server } from './libraries.js';
import type { Rival } from './rival.js';

export interface Setting {
  server: Server;
  library: Library;
  rival: Rival;
  /** Missing in the direct run. */
  client?: Client;
}

export interface Result {
  ending: string;
  records: string[];
  rows: number[];
}

export interface Step {
  name: string;
  rows: number[];
  inner: Step[];
}

/** The program's own error. */
class Raised extends Error {}

/** Rolls a savepoint back. */
class Undo extends Error {}

let lastRun = 0;
let lastLock = 0;

export class Run {
  /** The number of records when the server first rolled back under the program. */
  recordsAtFailure: number | undefined;
  /** The rows of the unrelated requests that have finished. */
  readonly others: number[] = [];
  error: unknown;

  readonly #setting: Setting;
  readonly #table: string;
  /** Each run has its own range of ids, in place of an empty table. */
  readonly #base = ++lastRun * 1000;
  readonly #records: string[] = [];
  #lock: Lock | undefined;
  #isDisconnected = false;

  constructor(setting: Setting) {
    this.#setting = setting;
    this.#table = setting.client === undefined ? 'plain_items' : 'items';
  }

  async perform(program: string): Promise<Result> {
    const steps = parse(program === '-' ? [] : program.split(' '));
    const ending = await this.#program(steps).then(
      () => 'ok',
      (error) => {
        this.error = error;
        assert(!(error instanceof TypeError), error);
        const outcome = error instanceof LockdError ? error.outcome : 'rolled-back';
        return error instanceof Raised ? 'raised' : outcome;
      },
    );
    return { ending, records: this.#records, rows: await this.#committed() };
  }

  async #program(steps: Step[]): Promise<void> {
    const { client, library } = this.#setting;
    if (client === undefined) {
      await library.transaction(async (on) => {
        await this.#steps(steps, on);
        this.#checkConnection();
      });
      return;
    }
    const end = steps.findIndex((step) => step.name === 'end');
    await this.#locked(async (lock) => {
      this.#lock = lock;
      const work = async (on: object) => {
        await this.#steps(end < 0 ? steps : steps.slice(0, end), on);
        return { on };
      };
      const { on } = await lock.fenced(library.pool, work, { isolationLevel: 'read committed' });
      await this.#steps(end < 0 ? [] : steps.slice(end + 1), on);
    });
  }

  async #steps(steps: Step[], on: object): Promise<void> {
    for (const step of steps) {
      await this.#step(step, on);
    }
  }

  async #step({ name, rows, inner }: Step, on: object): Promise<unknown> {
    const { client, library, rival } = this.#setting;
    switch (name) {
      case 'put':
      case 'batch':
        return await this.#insert(on, rows);
      case 'reuse':
        this.#checkConnection();
        return await reuse(
          this.#setting,
          on,
          this.#table,
          rows.map((row) => this.#base + row),
        );
      case 'fail':
        return await (client === undefined
          ? this.#savepoint(on, inner, true)
          : this.#fail(on, inner));
      case 'try':
      case 'late':
        return await this.#attempt(() => this.#insert(on, rows));
      case 'bare':
        return await this.#attempt(() => unrelated(() => this.#insert(library.pool, rows)));
      case 'read': {
        const range = `id BETWEEN ${this.#base} AND ${this.#base + 99}`;
        const found = await this.#query(on, `SELECT id FROM ${this.#table} WHERE ${range}`);
        return this.#records.push(`${found.length}`);
      }
      case 'keep':
      case 'undo':
        return await this.#savepoint(on, inner, name === 'undo');
      case 'nest':
        return await (client === undefined
          ? this.#steps(inner, on)
          : this.#locked((lock) => lock.fenced(on, (it) => this.#steps(inner, it))));
      case 'commit':
      case 'rollback':
        return await this.#query(on, name);
      case 'deadlock':
        this.recordsAtFailure ??= this.#records.length;
        return await rival.deadlock((text) => this.#query(on, text));
      case 'disconnect':
        return await this.#disconnect(on);
      case 'other':
        await unrelated(() => this.#request(rows));
        return this.others.push(...rows);
      case 'lose':
        return await lose(this.#lock as Lock);
      case 'raise':
        throw new Raised();
      default:
        throw new TypeError(`unknown step ${name}`);
    }
  }

  async #attempt(insert: () => Promise<unknown>): Promise<void> {
    const isStored = await insert().then(
      () => true,
      () => false,
    );
    this.#records.push(isStored ? 'ok' : 'failed');
    if (!isStored) {
      this.recordsAtFailure ??= this.#records.length;
    }
  }

  async #savepoint(on: object, steps: Step[], undoes: boolean): Promise<void> {
    this.#checkConnection();
    const work = async (inside: object) => {
      await this.#steps(steps, inside);
      this.#checkConnection();
      if (undoes) {
        throw new Undo();
      }
    };
    await this.#setting.library.savepoint(on, work).catch((error) => {
      if (!(error instanceof Undo)) {
        throw error;
      }
    });
  }

  async #fail(on: object, steps: Step[]): Promise<void> {
    // The direct run's savepoint fails in a transaction that has failed or ended.
    if (this.recordsAtFailure !== undefined) {
      await this.#query(on, 'SELECT 1');
    }
    const failure = new Error('the inner block fails');
    const work = async (inside: object) => {
      await this.#steps(steps, inside);
      this.recordsAtFailure ??= this.#records.length;
      throw failure;
    };
    await this.#locked((lock) => lock.fenced(on, work)).catch(
      (error) => error === failure || Promise.reject(error),
    );
  }

  /** The direct run only pretends, and fails all later statements. */
  async #disconnect(on: object): Promise<void> {
    const { client, rival } = this.#setting;
    this.recordsAtFailure ??= this.#records.length;
    const id = await rival.idOf((text) => this.#query(on, text)).catch(() => undefined);
    if (id !== undefined && client === undefined) {
      this.#isDisconnected = true;
    } else if (id !== undefined) {
      await rival.disconnect(id);
      await this.#query(on, 'SELECT 1').catch(() => {});
    }
  }

  async #request(rows: number[]): Promise<unknown> {
    const { client, library } = this.#setting;
    const work = async (on: object) => {
      await library.query(on, this.#insertion(rows));
    };
    return await (client === undefined
      ? library.transaction(work)
      : this.#locked((lock) => lock.fenced(library.pool, work)));
  }

  #locked(work: (lock: Lock) => Promise<unknown>): Promise<unknown> {
    return (this.#setting.client as Client).withLock(`items/${++lastLock}`, {}, work);
  }

  #insert(on: object, rows: number[]): Promise<unknown> {
    return this.#query(on, this.#insertion(rows));
  }

  #insertion(rows: number[]): string {
    return `INSERT INTO ${this.#table} VALUES ${rows.map((row) => `(${this.#base + row})`)}`;
  }

  async #query(on: object, text: string) {
    this.#checkConnection();
    return await this.#setting.library.query(on, text);
  }

  #checkConnection(): void {
    if (this.#isDisconnected) {
      throw new Error('the connection is closed');
    }
  }

  #committed(): Promise<number[]> {
    return this.#setting.rival.rows(this.#table, this.#base);
  }
}

/** Runs a request as a queue with `AsyncResource.bind` does: in a context outside the block. */
const unrelated = AsyncResource.bind((request: () => Promise<unknown>) => request());

export async function lose(lock: Lock): Promise<void> {
  await Promise.all([once(lock.lost, 'abort'), breakLock(lock.name, '--now')]);
}

/** Consumes `words` up to the parenthesis that closes the current list. */
export function parse(words: string[]): Step[] {
  const steps: Step[] = [];
  for (let word = words.shift(); word !== undefined && word !== ')'; word = words.shift()) {
    const [name = '', rows] = word.replace('(', '').split(':');
    const inner = word.endsWith('(') ? parse(words) : [];
    steps.push({ name, rows: rows?.split(',').map(Number) ?? [], inner });
  }
  return steps;
}
