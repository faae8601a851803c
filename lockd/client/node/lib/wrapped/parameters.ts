/**
 * Reads the parameters of a statement that has to wait for its tickets, as the plain connection
 * would during the call. The caller may reuse them afterwards.
 *
 * The driver converts them wherever it offers a way. No other object is rebuilt unless its whole
 * state is known, because a copy of a subclass can be another value. A pool's own `query` needs
 * none of this, since the plain pool also reads its parameters only once it has a connection.
 */

import { isArrayBuffer, isDate } from 'node:util/types';
import { InvalidArgument } from '../errors.js';

/** The arguments of a driver's method, without the callback. */
type Arguments = unknown[];

/** Takes a call's arguments, and returns a function that gives those to send. */
export type Reader = (given: Arguments) => () => Arguments;

type Convert = (value: unknown) => unknown;

interface PgClass {
  Query?: new (text: string, values: unknown[]) => { submit(connection: object): unknown };
}

interface Formatter {
  config: { queryFormat?: unknown };
  format(sql: unknown, values: unknown, namedPlaceholders?: unknown): string;
  escape(value: string): string;
}

const converters = new WeakMap<object, Convert>();

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null;
}

/** Copies a statement's options. Tagged templates have `text`, `sql` and `values` as getters. */
export function optionsOf(given: unknown): unknown {
  if (!isObject(given)) {
    return given;
  }
  const { text, sql, name, values } = given;
  return { ...given, text, sql, name, values, callback: undefined };
}

/** Replaces the parameters of a statement, in both places where the drivers look for them. */
function mapped([given, values]: Arguments, convert: Convert): Arguments {
  const options = optionsOf(given);
  const own = isObject(options) ? { ...options, values: convert(options.values) } : options;
  return values === undefined ? [own] : [own, convert(values)];
}

const fixed = (given: Arguments) => () => given;

export const unread: Reader = (given) => fixed(mapped(given, (it) => it));

/** pg turns each parameter into a text or into bytes. */
export function pgReader(client: object): Reader {
  const convertOne = (value: unknown) => {
    try {
      const converted = isObject(value) ? converterOf(client)(value) : value;
      return Buffer.isBuffer(converted) ? Buffer.from(converted) : converted;
    } catch (error) {
      return { toPostgres: thrower(error) };
    }
  };
  const convert: Convert = (all) => (Array.isArray(all) ? Array.from(all, convertOne) : all);
  return (given) => fixed(mapped(given, convert));
}

/** A query hands its converter to the connection, and this connection sends nothing. */
function converterOf(client: object): Convert {
  return converters.getOrInsertComputed(client.constructor, () => {
    const [{ Query }, { connection }] = [client.constructor as PgClass, Object(client)];
    // pg-native has no connection, and so no converter.
    let convert: Convert = known;
    if (Query !== undefined && connection !== undefined) {
      const ignore = () => {};
      const bind = ({ valueMapper }: { valueMapper: Convert }) => {
        convert = valueMapper;
      };
      const silent = { parse: ignore, bind, describe: ignore, execute: ignore, sync: ignore };
      new Query('SELECT $1', [0]).submit(Object.assign(Object.create(connection), silent));
    }
    return convert;
  });
}

/** mysql2's `query` writes the parameters into the text. */
export function queryReader(core: Formatter): Reader {
  return (given) => {
    const [options, values = Object(options).values] = mapped(given, (it) => it);
    const { sql = options, namedPlaceholders } = Object(options);
    const isFlat = !isObject(values) || (isPlain(values) && !Object.values(values).some(isObject));
    // A custom format would run twice, and an old `format` ignores the statement's own options.
    const isCustom = namedPlaceholders !== undefined && core.format.length < 3;
    if (isFlat && Array.isArray(values)) {
      return fixed([options, [...values]]);
    }
    if (isFlat || isCustom || core.config.queryFormat) {
      return fixed(mapped(given, (it) => known(it)));
    }
    const [text, escaped] = [core.format(sql, values, namedPlaceholders), core.escape("\\'")];
    const formatted = isObject(options) ? { ...options, sql: text, values: [] } : text;
    // An earlier statement may change the server's rules for quoted text meanwhile.
    return () => (core.escape("\\'") === escaped ? [formatted, []] : [options, values]);
  };
}

/** mysql2's `execute` offers no converter, and reads at the call only if it has prepared the text. */
export const executeReader: Reader = (given) => {
  const names = String(Object(given[0]).sql ?? given[0]).match(/(?<=:)\w+/g) ?? [];
  const dates = new Map<Date, number>();
  const convert: Convert = (values) => {
    if (!isObject(values) || Array.isArray(values) || names.length === 0) {
      return listOf(values, dates);
    }
    const present = names.filter((name) => name in values);
    return Object.fromEntries(present.map((name) => [name, binary(values[name], dates)]));
  };
  return unlessChanged(mapped(given, convert), dates);
};

/** The methods of a prepared statement and of a connection, which take no text. */
export const valuesReader: Reader = (given) => {
  const dates = new Map<Date, number>();
  const own = given.map((it) => listOf(it, dates));
  return unlessChanged(own, dates);
};

function listOf(values: unknown, dates: Map<Date, number>): unknown {
  return Array.isArray(values) ? Array.from(values, (it) => binary(it, dates)) : values;
}

function unlessChanged(given: Arguments, dates: Map<Date, number>): () => Arguments {
  return () => {
    if (dates.entries().some(([date, time]) => !Object.is(date.getTime(), time))) {
      throw new InvalidArgument(
        'a parameter of a subclass of Date was changed while its statement waited, so that was ' +
          'not sent: await `execute` before you change the date',
      );
    }
    return given;
  };
}

function isPlain(value: object): boolean {
  return [Array.prototype, Object.prototype, null].includes(Object.getPrototypeOf(value));
}

/** Copies exact dates, buffers, arrays and plain objects, and leaves any other value alone. */
function known(value: unknown, copies = new Map<object, unknown>()): unknown {
  if (!isObject(value) || copies.has(value)) {
    return isObject(value) ? copies.get(value) : value;
  }
  const prototype = Object.getPrototypeOf(value);
  if (prototype === Date.prototype && Reflect.ownKeys(value).length === 0) {
    return new Date(Number(value));
  }
  if (prototype === Buffer.prototype) {
    return Buffer.from(value as unknown as Buffer);
  }
  const members = isPlain(value) ? Object.getOwnPropertyDescriptors(value) : undefined;
  // A method may depend on the object's identity.
  if (!members || Object.values(members).some((it) => typeof it.value === 'function')) {
    return value;
  }
  const copy = Array.isArray(value) ? new Array(value.length) : Object.create(prototype);
  copies.set(value, copy);
  for (const [name, { enumerable = false }] of Object.entries(members)) {
    if (!(name === 'length' && Array.isArray(value))) {
      Object.defineProperty(copy, name, { value: known(value[name], copies), enumerable });
    }
  }
  return copy;
}

/** Reads a parameter of the binary protocol, and notes the time of a date that it cannot copy. */
function binary(value: unknown, dates: Map<Date, number>): unknown {
  if (isDate(value)) {
    const copy = known(value) as Date;
    dates.set(copy, copy.getTime());
    return copy;
  }
  if (Buffer.isBuffer(value)) {
    return Buffer.from(value);
  }
  if (!isObject(value)) {
    return value;
  }
  if (!(Array.isArray(value) || isPlain(value) || typeof value.toJSON === 'function')) {
    return ArrayBuffer.isView(value) || isArrayBuffer(value) ? structuredClone(value) : value;
  }
  try {
    const text: string | undefined = JSON.stringify(value);
    return { toJSON: () => text && JSON.parse(text, keepNumbers) };
  } catch (error) {
    return { toJSON: thrower(error) };
  }
}

/** A number from `JSON.rawJSON` may have more digits than JavaScript keeps. */
function keepNumbers(_: string, value: unknown, context?: { source?: string }): unknown {
  return typeof value === 'number' ? Object(JSON).rawJSON(context?.source) : value;
}

/** Returns a converter that fails, so that the driver reports the error in its usual way. */
function thrower(error: unknown): () => never {
  return () => {
    throw error;
  };
}
