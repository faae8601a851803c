/** Copies the parameters of a statement that has to wait, since its caller may reuse them. */

import { isDate, isMap, isSet, isTypedArray } from 'node:util/types';

/** The methods by which pg and mysql2 convert an object. They may read private state. */
const CONVERTERS = ['toPostgres', 'toSqlString', 'toJSON'];

export function captured<T>(value: T, copies = new Map<unknown, unknown>()): T {
  const isObject = typeof value === 'object' && value !== null;
  return isObject ? ((copies.get(value) ?? copyOf(value, copies)) as T) : value;
}

function copyOf(value: object, copies: Map<unknown, unknown>): unknown {
  if (Array.isArray(value)) return value.map((it) => captured(it, copies));
  if (isDate(value)) return new Date(value);
  if (isTypedArray(value)) return Uint8Array.prototype.slice.call(value);
  if (isMap(value)) return new Map(captured([...value], copies));
  if (isSet(value)) return new Set(captured([...value], copies));
  // Other built-in types, such as those of Temporal, have state that a copy would lack.
  if (Symbol.toStringTag in value) return value;

  const copy = Object.create(Object.getPrototypeOf(value));
  copies.set(value, copy);
  const members = Object.getOwnPropertyDescriptors(value);
  const isConverted = CONVERTERS.some((name) => name in value);
  for (const [name, inner] of Object.entries(value)) {
    members[name] = { value: isConverted ? inner : captured(inner, copies), enumerable: true };
  }
  for (const name of [...CONVERTERS, 'toString']) {
    const convert: unknown = Reflect.get(value, name);
    if (typeof convert === 'function' && convert !== Object.prototype.toString) {
      const needsDriver = name === 'toPostgres' && convert.length > 0;
      const result = needsDriver || captured(convert.call(value), copies);
      members[name] = { value: needsDriver ? convert.bind(value) : () => result };
    }
  }
  return Object.defineProperties(copy, members);
}

/** Copies a statement's options. Tagged templates have `text`, `sql` and `values` as getters. */
export function capturedStatement(given: unknown): unknown {
  if (typeof given !== 'object' || given === null) {
    return given;
  }
  const { text, sql, name, values } = given as Record<string, unknown>;
  return { ...given, text, sql, name, values: captured(values), callback: undefined };
}
