/** A wrapped pool gives the server the same parameters as the plain pool, whatever their classes. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { inspect } from 'node:util';
import { fence } from 'lockd';
import mysql from 'mysql2/promise';
import pg from 'pg';
import { client } from './cell.js';
import { behind, mariadb, postgres } from './databases.js';
import { mysqlOptions, postgresUrl } from './libraries.js';
import { lowest } from './lowest.js';

process.env.TZ = 'America/New_York';

const SEEDS = 150;
let comparisons = 0;
const own = await client();
const [ofPostgres, ofMariadb] = await Promise.all([postgres(), mariadb()]);

class Universal extends Date {
  override getTimezoneOffset = () => 0;
  override getDate = () => this.getUTCDate();
  override getHours = () => this.getUTCHours();
}

class Money {
  #cents: number;
  constructor(cents: number) {
    this.#cents = cents;
  }
  add = () => this.#cents++;
  toJSON = (key: string) => `${key}:${this.#cents}`;
  toPostgres = (prepare: (it: unknown) => unknown) => prepare([this.#cents]);
  toSqlString = () => `${this.#cents}`;
}

class Point {
  x = 1;
}

class Named {
  constructor(values: unknown[]) {
    Object.defineProperty(this, 'value', { get: () => values[0], enumerable: true });
  }
}

const subclass = <T extends new (...values: never[]) => object>(base: T) =>
  class extends (base as new (...values: never[]) => object) {} as T;

/** A value, and a function that changes it. */
type Drawn = [value: unknown, change?: () => unknown];

const changing = <T>(value: T, change: (it: T) => unknown): Drawn => [value, () => change(value)];

function draw(random: (end: number) => number, depth: number): Drawn {
  const [n, day] = [random(200), `2027-03-${10 + random(9)}`];
  const either = <T extends new (...values: never[]) => object>(base: T) =>
    random(2) === 0 ? base : subclass(base);
  const holding = (make: (inner: unknown) => Drawn) => (): Drawn => {
    const [inner, changeInner] = depth === 0 ? [n] : draw(random, depth - 1);
    const [value, change] = make(inner);
    return [value, () => [changeInner?.(), change?.()]];
  };
  const kinds: (() => Drawn)[] = [
    () => [[null, true, n, n / 7, BigInt(n), `it's ? :n \\ ${n}`, Number.NaN][random(7)]],
    () => [[new Number(n), new String(n), new Boolean(n), Object(BigInt(n))][random(4)]],
    () => [[new (either(RegExp))('a'), new (either(Error))('e'), new URL('a:b')][random(3)]],
    () => [Object(globalThis).Temporal.PlainDate.from(day)],
    () => changing(new (either(Date))(day), (it) => it.setTime(0)),
    () => changing(new Universal(day), (it) => it.setTime(0)),
    () => changing(Buffer.from([65, n % 100]), (it) => it.fill(66)),
    () => changing(new (either(Uint8Array))([65, n % 100]), (it) => it.fill(66)),
    () => changing(new (either(Int16Array))([0x4141]), (it) => it.fill(0x4242)),
    () => changing(new DataView(Uint8Array.of(65).buffer), (it) => it.setInt8(0, 66)),
    () => changing(Uint8Array.of(65).buffer, (it) => new Uint8Array(it).fill(66)),
    () => changing(new Money(n), (it) => it.add()),
    () => changing(new Point(), (it) => it.x++),
    holding((inner) => changing(either(Array).of(inner), (it) => it.push(1))),
    holding((inner) => changing({ inner, n }, (it) => it.n++)),
    holding((inner) => changing(Object.assign(Object.create(null), { inner }), (it) => it.inner++)),
    holding((inner) => changing(new (either(Map))([['k', inner]]), (it) => it.clear())),
    holding((inner) => changing(new (either(Set))([inner]), (it) => it.clear())),
  ];
  return (kinds[random(kinds.length)] as () => Drawn)();
}

function seeded(seed: number): (end: number) => number {
  let state = seed;
  return (end) => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return Math.floor(((Math.imul(state ^ (state >>> 15), 2246822519) >>> 0) / 2 ** 32) * end);
  };
}

/** Sends one parameter, and returns the server's view of it. */
type Send = (values: unknown[]) => Promise<unknown>;

async function outcome(send: Send, seed: number, isChanged: boolean): Promise<unknown> {
  const [value, change] = draw(seeded(seed), 2);
  const values = [value];
  const sent = (async () => await send(values))().catch((error) => error);
  if (isChanged) {
    try {
      change?.();
    } catch {}
    values[0] = seed % 2 === 0 ? value : 'another';
  }
  return await sent;
}

/** The plain mysql2 hangs, or ends the process, after some of the values that it cannot encode. */
function isSafe(value: unknown, method: string, version: string): boolean {
  const text = inspect(value, { depth: null });
  if (/\dn\b/.test(text) || (version === 'lowest' && text.includes('null prototype'))) {
    return typeof value === 'bigint';
  }
  const isBinary = ArrayBuffer.isView(value) || value instanceof ArrayBuffer;
  const isJson = Array.isArray(value) || 'inner' in Object(value) || 'toJSON' in Object(value);
  const isKnown = Object(value) !== value || isJson || (isBinary && version === 'newest');
  return method === 'query' || isKnown;
}

async function compare(plain: Send, wrapped: Send, accepts = (_: unknown) => true): Promise<void> {
  let stored = 0;
  await own.withLock(`parameters/${++comparisons}`, {}, async () => {
    for (let seed = 0; seed < 2 * SEEDS; seed++) {
      if (!accepts(draw(seeded(seed), 2)[0])) {
        continue;
      }
      const isChanged = seed >= SEEDS;
      const expected = await outcome(plain, seed, isChanged);
      const found = await outcome(wrapped, seed, isChanged);
      if (expected instanceof Error) {
        assert.ok(found instanceof Error, `seed ${seed}: ${expected}`);
      } else if (!(isChanged && /subclass of Date was changed/.test(String(found)))) {
        assert.deepEqual(found, expected, `seed ${seed}`);
        stored += 1;
      }
    }
  });
  assert.ok(stored > SEEDS / 3, `only ${stored} values were accepted`);
}

for (const [version, module] of Object.entries({ newest: pg, lowest: lowest.pg })) {
  for (const way of ['pool', 'client']) {
    test(`a ${way} of the ${version} pg gets the plain one's parameters`, async (test) => {
      const open = async (pool: pg.Pool): Promise<Send> => {
        let held = way === 'client' ? await pool.connect() : undefined;
        test.after(() => [held?.release(), pool.end()]);
        return async (values) => {
          try {
            return (await (held ?? pool).query('SELECT $1::text', values)).rows;
          } catch (error) {
            // An old client hangs after a value that it cannot convert.
            held?.release(true);
            held &&= await pool.connect();
            throw error;
          }
        };
      };
      const at = (port: number) => new module.Pool({ connectionString: postgresUrl(port) });
      const plain = await open(at(behind.get(ofPostgres) as number));
      await compare(plain, await open(fence(at(ofPostgres))));
    });
  }
}

test('a custom format of mysql2 gets nested rows as they were at the call', async (test) => {
  const queryFormat = (text: string, values: unknown[]) => mysql.format(text, values as never);
  const db = await fence(mysql).createConnection({ ...mysqlOptions(ofMariadb), queryFormat });
  test.after(() => db.end());
  const row = [1, 2];
  const [rows] = await own.withLock('parameters/rows', {}, () => {
    const sent = db.query('SELECT CONCAT? AS it', [[row]]);
    row[0] = 9;
    return sent;
  });
  assert.deepEqual(rows, [{ it: '12' }]);
});

for (const [version, module] of Object.entries({ newest: mysql, lowest: lowest.mysql })) {
  for (const way of ['pool', 'connection', 'connection with names']) {
    for (const method of ['query', 'execute'] as const) {
      test(`${method} on a ${way} of the ${version} mysql2 gets the plain one's parameters`, async (test) => {
        const namedPlaceholders = way.endsWith('names');
        const text = `SELECT HEX(CONCAT(${namedPlaceholders ? ':value' : '?'})) AS it`;
        const open = async (pool: mysql.Pool): Promise<Send> => {
          const held = way === 'pool' ? undefined : await pool.getConnection();
          test.after(() => [held?.release(), pool.end()]);
          return async (values) => {
            const given = namedPlaceholders ? new Named(values) : values;
            return (await Object(held ?? pool)[method](text, given))[0];
          };
        };
        const at = (port: number) =>
          module.createPool({ ...mysqlOptions(port), namedPlaceholders });
        const plain = await open(at(behind.get(ofMariadb) as number));
        await compare(plain, await open(fence(at(ofMariadb))), (it) => isSafe(it, method, version));
      });
    }
  }
}
