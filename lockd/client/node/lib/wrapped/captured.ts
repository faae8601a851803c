/** Copies the parameters of a statement that has to wait, since its caller may reuse them. */

import { isDate, isMap, isSet, isTypedArray } from 'node:util/types';

/** The results of `captured`. No caller has them, so a pool's client need not copy them again. */
const finished = new WeakSet<object>();

/** The copy of each object, so that the copying of a cycle ends. */
type Copies = Map<object, unknown>;

export function captured<T>(value: T): T {
  if (!isObject(value) || finished.has(value)) {
    return value;
  }
  const copy = copyOf(value, new Map(), true);
  if (copy !== value) {
    finished.add(copy);
  }
  return copy as T;
}

function isObject(value: unknown): value is object {
  return typeof value === 'object' && value !== null;
}

function member(value: unknown, copies: Copies): unknown {
  return isObject(value) ? (copies.get(value) ?? copyOf(value, copies, false)) : value;
}

/** Named placeholders may read any property of the outermost object, even a hidden one. */
function copyOf(value: object, copies: Copies, isOutermost: boolean): object {
  if (Array.isArray(value)) return value.map((it) => member(it, copies));
  if (isData(value) && !isOutermost) return copyOfData(value, copies);
  if (isDate(value)) return new Date(value);
  if (isTypedArray(value)) return Uint8Array.prototype.slice.call(value);
  if (isMap(value)) return new Map(member([...value], copies) as [unknown, unknown][]);
  if (isSet(value)) return new Set(member([...value], copies) as unknown[]);
  // Other built-in types, such as those of Temporal, have state that a copy would lack.
  return Symbol.toStringTag in value ? value : copyOfInstance(value, copies);
}

/** Returns whether the drivers read only the object's enumerable properties. */
function isData(value: object): boolean {
  const hasOwnText = 'toString' in value && value.toString !== Object.prototype.toString;
  return !hasOwnText && !hasConverter(value) && !(Symbol.toStringTag in value);
}

/** These are the methods by which pg and mysql2 convert an object. They may read private state. */
function hasConverter(value: object): boolean {
  return 'toPostgres' in value || 'toSqlString' in value || 'toJSON' in value;
}

/** Avoids property descriptors, which cost ten times as much as encoding the object. */
function copyOfData(value: object, copies: Copies): object {
  const copy: Record<string, unknown> = { ...value };
  copies.set(value, copy);
  for (const name of Object.keys(copy)) {
    copy[name] = member(copy[name], copies);
  }
  const prototype = Object.getPrototypeOf(value);
  return prototype === Object.prototype ? copy : Object.setPrototypeOf(copy, prototype);
}

/** Returns a copy whose converters return their present results. */
function copyOfInstance(value: object, copies: Copies): object {
  const copy = Object.create(Object.getPrototypeOf(value));
  copies.set(value, copy);
  const members = Object.getOwnPropertyDescriptors(value);
  const isConverted = hasConverter(value);
  for (const [name, inner] of Object.entries(value)) {
    members[name] = { value: isConverted ? inner : member(inner, copies), enumerable: true };
  }
  for (const name of ['toPostgres', 'toSqlString', 'toJSON', 'toString']) {
    const convert: unknown = Reflect.get(value, name);
    if (typeof convert === 'function' && convert !== Object.prototype.toString) {
      const needsDriver = name === 'toPostgres' && convert.length > 0;
      const result = needsDriver || member(convert.call(value), copies);
      members[name] = { value: needsDriver ? convert.bind(value) : () => result };
    }
  }
  return Object.defineProperties(copy, members);
}

/** Copies a statement's options. Tagged templates have `text`, `sql` and `values` as getters. */
export function capturedStatement(given: unknown): unknown {
  if (!isObject(given)) {
    return given;
  }
  const { text, sql, name, values } = given as Record<string, unknown>;
  return { ...given, text, sql, name, values: captured(values), callback: undefined };
}
