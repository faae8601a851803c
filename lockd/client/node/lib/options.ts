/** Reports options that would otherwise be ignored. The addon checks the types of the values. */

import { inspect } from 'node:util';

import { InvalidArgument } from './errors.js';

export function checkOptions(call: string, options: unknown, known: readonly string[]): void {
  if (typeof options !== 'object' || options === null || Array.isArray(options)) {
    const kind = options === null ? 'null' : Array.isArray(options) ? 'an array' : typeof options;
    throw new InvalidArgument(`the options of ${call} must be an object, not ${kind}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (value !== undefined && !known.includes(name)) {
      const allowed = known.length === 0 ? 'it takes none' : `it takes ${known.join(', ')}`;
      throw new InvalidArgument(`\`${name}\` is not an option of ${call}: ${allowed}`);
    }
  }
}

/** The addon would truncate a fraction and wrap a negative number. */
export function checkCount(name: string, value: unknown): void {
  if (!Number.isInteger(value) || (value as number) < 0 || (value as number) >= 2 ** 32) {
    throw new InvalidArgument(`\`${name}\` must be a positive integer, not ${inspect(value)}`);
  }
}

export function checkFlag(name: string, value: unknown): void {
  if (value !== undefined && typeof value !== 'boolean') {
    throw new InvalidArgument(`\`${name}\` must be true or false, not ${inspect(value)}`);
  }
}

export function checkNames(name: string, value: unknown): void {
  if (!Array.isArray(value)) {
    throw new InvalidArgument(`\`${name}\` must be an array of lock names, not ${inspect(value)}`);
  }
}

export function unlessGenerator<T>(result: T): T {
  if (['next', 'throw'].every((name) => typeof Object(result)[name] === 'function')) {
    throw new InvalidArgument(
      'the body of a generator would run after the release of its lock: take the lock inside ' +
        'the generator, or around the loop that reads it',
    );
  }
  return result;
}
