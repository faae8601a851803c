/**
 * Runs pg's Submittables: cursors, row streams and COPY. Under a lock they need a transaction, so
 * the application's `COMMIT` reports the fence's verdict, and this file never sees their results.
 */

import { Readable, Stream } from 'node:stream';
import type { Session } from './session.js';
import { type Method, overriding } from './views.js';

/** A query that writes its own messages. */
interface Submittable {
  submit: Method;
  /** The method by which pg fails a query that it cannot send. Cursors have no other way. */
  handleError(error: unknown): void;
}

interface Cursor extends Submittable {
  read(count: number, done?: Method): unknown;
  close(done: () => void): void;
}

interface Connection {
  send: Method;
  session: Session;
  isStrict: boolean;
}

export function isSubmittable(given: unknown): given is Submittable {
  return typeof Object(given).submit === 'function';
}

/** Returns a statement's text, or an empty one for a query object that does not publish it. */
export function textOf(given: unknown): string {
  if (isSubmittable(given) && !(given instanceof Stream)) {
    return '';
  }
  return typeof given === 'string' ? given : String(Object(given).text ?? '');
}

/** Gives the query to pg once its tickets are in place. Returns the query, or a cursor's view. */
export function submit(query: Submittable, rest: unknown[], connection: Connection): Submittable {
  const { send, session, isStrict } = connection;
  let isSent = false;
  // Resolves when the query has been sent or refused.
  const { promise: decided, resolve: markDecided } = Promise.withResolvers<void>();
  const start = async () => {
    if (!(query instanceof Readable && query.destroyed)) {
      send(query, ...rest);
      isSent = true;
      markDecided();
    }
    // pg answers this empty statement only after the query has ended.
    return await send(';');
  };
  const isOpaque = !(query instanceof Stream || isCursor(query));
  const running = session.run(textOf(query), start, { isStrict, isStream: true, isOpaque });
  running.catch((error) => {
    markDecided();
    const callback = rest.find((it) => typeof it === 'function') as Method | undefined;
    if (!isSent) {
      callback ? callback(error) : query.handleError(error);
    } else if (query instanceof Readable) {
      failRows(query, error);
    }
  });
  if (!isCursor(query)) {
    return query;
  }
  // The cursor's own `close` has no effect before the start, drops the reads that are queued by
  // then, and never ends on a closed connection.
  const close = async () => {
    await decided;
    if (isSent) {
      query.close(() => {});
      await running;
    }
  };
  const read = (count: number, done?: Method) => decided.then(() => query.read(count, done));
  return overriding(query, {
    read: (count: number, done?: Method) => (done ? void read(count, done) : read(count)),
    close: (done?: Method) => (done ? void close().then(() => done(), done) : close()),
  });
}

function isCursor(query: Submittable): query is Cursor {
  return 'read' in query && 'close' in query && !(query instanceof Stream);
}

/** Fails a stream whose connection has closed. pg-query-stream would wait for the server forever. */
function failRows(rows: Readable & { cursor?: Cursor }, error: Error): void {
  // A stream that has no reader yet must not crash the process.
  rows.on('error', () => {});
  if (!rows.destroyed) {
    rows.cursor?.close(() => {});
    rows.destroy(error);
  } else if (!rows.closed) {
    rows.emit('error', error);
  }
}
