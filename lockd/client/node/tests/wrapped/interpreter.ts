/** Runs the programs for wrapped pools of `lockd/client/contract`, directly or under a lock. */

import assert from 'node:assert/strict';
import { AsyncResource } from 'node:async_hooks';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { inspect } from 'node:util';
import { type Client, type Lock, withoutLocks } from 'lockd';
import { breakLock } from '../cell.js';
import { lose, parse, type Result, type Setting, type Step } from '../contract/interpreter.js';
import { type Library, reuse } from '../contract/libraries.js';

/** `lax` is a second pool, which is not strict. */
export type PoolSetting = Setting & { lax?: Library };

class Raised extends Error {}
class Undo extends Error {}

/** Unrelated requests start in this context. */
const outside = new AsyncResource('request');

/** The tickets whose loss the addon does not report, as if the cell's notice were late. */
const unnoticed = new Set<string>();
const { Held } = await import(new URL('binding.js', import.meta.resolve('lockd')).href);
const { loss } = Held.prototype;
Held.prototype.loss = function (this: { ticket: string }) {
  return unnoticed.has(this.ticket) ? null : loss.call(this);
};

let lastRun = 0;
let lastLock = 0;

export async function loseUnnoticed(lock: Lock): Promise<void> {
  unnoticed.add(lock.ticket);
  await breakLock(lock.name, '--now');
}

/** Returns a function that runs work in the caller's context, as a timer or a queue would. */
export function capture(): Resume {
  return AsyncResource.bind((work) => work());
}

export type Resume = <T>(work: () => T) => T;

export class PoolRun {
  /** The records and the program's own committed rows at its loss. */
  atLoss: Omit<Result, 'ending'> | undefined;
  /** The rows of the unrelated requests that were started. */
  readonly others: number[] = [];
  error: unknown;

  #setting: PoolSetting;
  readonly #base = ++lastRun * 1000;
  readonly #records: string[] = [];
  readonly #interrupted: Promise<unknown>[] = [];
  #lock: Lock | undefined;
  /** The lock of the last `after` step, for `retake`. */
  #endedName: string | undefined;

  constructor(setting: PoolSetting) {
    this.#setting = setting;
  }

  async perform(program: string): Promise<Result> {
    let ending: string | undefined;
    await this.#locked(async (lock) => {
      this.#lock = lock;
      await this.#steps(parse(program.split(' ')), this.#setting.library.pool);
      ending = 'ok';
    }).catch((error) => {
      assert(!(error instanceof TypeError), error);
      this.error = error;
    });
    await Promise.all(this.#interrupted);
    ending ??= this.error instanceof Raised ? 'raised' : 'failed';
    return { ending, records: this.#records, rows: await this.#committed() };
  }

  async #steps(steps: Step[], on: object): Promise<void> {
    for (const step of steps) {
      await this.#step(step, on);
    }
  }

  async #step({ name, rows, inner }: Step, on: object): Promise<unknown> {
    const { library } = this.#setting;
    const ids = rows.map((row) => this.#base + row);
    const insert = (into = on) =>
      library.query(into, `INSERT INTO plain_items VALUES ${ids.map((id) => `(${id})`)}`);
    const body = async (inside: object) => {
      await this.#steps(inner, inside);
      if (name === 'abort' || name === 'undo') {
        throw new Undo();
      }
    };
    const unlessUndo = (error: unknown) => error instanceof Undo || Promise.reject(error);
    const isRefused = name === 'forget' || name === 'outlive';
    this.others.push(...rows.filter((row) => row > 100 && !isRefused));
    switch (name) {
      case 'put':
      case 'batch':
        return await insert();
      case 'try':
        return this.#records.push(
          await insert().then(
            () => 'ok',
            () => 'failed',
          ),
        );
      case 'reuse':
        return await reuse(this.#setting, on, 'plain_items', ids);
      case 'read': {
        const range = `id BETWEEN ${this.#base} AND ${this.#base + 99}`;
        const found = await library.query(on, `SELECT id FROM plain_items WHERE ${range}`);
        return this.#records.push(`${found.length}`);
      }
      case 'ddl':
        return await library.query(on, 'CREATE TABLE IF NOT EXISTS made (id int)');
      case 'tx':
      case 'abort':
        return await library.transaction(body).catch(unlessUndo);
      case 'keep':
      case 'undo':
        return await library.savepoint(on, body).catch(unlessUndo);
      case 'nest':
        return await this.#locked(() => body(on));
      case 'after':
      case 'afterfail':
      case 'afterloss':
      case 'afterlend':
        return await (await this.#outlive(name))(() => body(on));
      case 'retake':
        return await this.#locked(() => body(on), this.#endedName);
      case 'interrupt':
        return this.#setting.client && (await this.#interrupt(rows[0] ?? 0));
      case 'other':
        return await outside.runInAsyncScope(() => this.#locked(() => insert(library.pool)));
      case 'bare':
        return await outside.runInAsyncScope(() => withoutLocks(() => insert(library.pool)));
      case 'audit': {
        const resume = await outside.runInAsyncScope(() => withoutLocks(() => this.#outlive(name)));
        return await resume(async () => await insert(library.pool));
      }
      case 'forget':
      case 'outlive': {
        const read = () => library.query(library.pool, 'SELECT id FROM plain_items');
        return this.#setting.client && (await this.#refuse(name, () => insert(library.pool), read));
      }
      case 'empty':
        return await outside.runInAsyncScope(() => body(on));
      case 'unlocked':
        return await withoutLocks(() => body(on));
      case 'lax': {
        const strict = this.#setting;
        this.#setting = { ...strict, library: strict.lax as Library };
        return await body(this.#setting.library.pool).finally(() => {
          this.#setting = strict;
        });
      }
      case 'free':
        return await withoutLocks(insert);
      case 'lose':
      case 'stale':
        return await outside.runInAsyncScope(() =>
          this.#lose(name === 'lose' ? lose : loseUnnoticed),
        );
      case 'raise':
        throw new Raised();
      default:
        throw new TypeError(`unknown step ${name}`);
    }
  }

  /** Runs requests that have no context, or that of an ended block. Each must get `NoLock`. */
  async #refuse(step: string, ...requests: (() => Promise<unknown>)[]): Promise<void> {
    const resume = step === 'forget' ? outside.runInAsyncScope(capture) : await this.#outlive(step);
    for (const request of requests) {
      const result = inspect(await resume(async () => await request()).catch((error) => error));
      if (!/wrapped pool did not run/.test(result)) {
        throw new TypeError(`${step} got no NoLock: ${result}`);
      }
    }
  }

  /** Runs a block that ends as the step says, and returns its context. */
  async #outlive(step: string): Promise<Resume> {
    let resume: Resume | undefined;
    await this.#locked(async (lock) => {
      this.#endedName = lock?.name;
      resume = step === 'afterlend' ? await lock?.lend(capture) : capture();
      if (step === 'afterfail') {
        throw new Undo();
      }
      await (step === 'afterloss' && lose(lock as Lock));
    }).catch((error) => step === 'afterfail' || step === 'afterloss' || Promise.reject(error));
    return resume as Resume;
  }

  /** Node.js interrupts a statement by a driver's timeout, or by no longer awaiting it. */
  async #interrupt(moment: number): Promise<void> {
    const { library } = this.#setting;
    const text = 'UPDATE plain_items SET id = id WHERE id = -1';
    const expiring = moment % 20 < 10 ? undefined : library.expire?.(text, 1 + (moment % 3));
    this.#interrupted.push((expiring ?? library.query(library.pool, text)).catch(() => {}));
    for (let turn = 0; turn < moment; turn++) {
      await nextTurn();
    }
  }

  async #lose(how: typeof lose): Promise<void> {
    const { client, library } = this.#setting;
    if (this.#lock !== undefined) {
      await how(this.#lock);
      await (client as Client).withLock(this.#lock.name, {}, () =>
        library.query(library.pool, 'SELECT 1'),
      );
    }
    const rows = (await this.#committed()).filter((row) => row < 100);
    this.atLoss = { records: [...this.#records], rows };
  }

  async #locked(
    work: (lock?: Lock) => Promise<unknown>,
    name = `programs/${++lastLock}`,
  ): Promise<unknown> {
    return await (this.#setting.client?.withLock(name, {}, work) ?? work());
  }

  #committed(): Promise<number[]> {
    return this.#setting.rival.rows('plain_items', this.#base);
  }
}
