/**
 * The view of a cursor of pg-cursor, whose `read` and `close` report a refused commit.
 *
 * The cursor itself ignores an error after its last row. Its own `close` does not await the
 * commit, and has no effect while the cursor waits for its tickets.
 */

import { promisify } from 'node:util';
import { InvalidArgument } from '../errors.js';
import { type Submittable, submit } from './pg-submittable.js';
import type { Session } from './session.js';
import { type Method, overriding } from './views.js';

interface Cursor extends Submittable {
  values?: unknown;
  read(count: number, done: Method): void;
  close(done: () => void): void;
  handlePortalSuspended: Method;
  handleCommandComplete: Method;
}

const READ_PAST_VIEW =
  'under a lock, this cursor could not report a refused commit: call `read` on the cursor that ' +
  '`client.query` returns, or begin a transaction';

export function isCursor(given: unknown): given is Cursor {
  const { submit, read, close, pipe } = Object(given);
  return Boolean(submit && read && close && !pipe);
}

/** Starts the cursor, and returns its view. */
export function startCursor(cursor: Cursor, send: Method, session: Session): Cursor {
  const reads = new Set<Method>();
  let isAutocommit = false;
  let failure: unknown;
  let isReported = false;
  let running: Promise<unknown>;
  let markStarted = () => {};
  const started = new Promise<void>((resolve) => {
    markStarted = resolve;
  });
  const fail = (error: unknown) => {
    failure ??= error;
    for (const answer of reads) {
      isReported = true;
      process.nextTick(answer, failure);
    }
  };
  const watched = (query: Cursor) => {
    // A batch that no read of the view awaits was requested from the cursor itself.
    const endBatch = (pass: Method, values: unknown[]) =>
      isAutocommit && reads.size === 0 && !failure
        ? query.handleError(new InvalidArgument(READ_PAST_VIEW))
        : pass(...values);
    return overriding(query, {
      submit(wire: unknown) {
        markStarted();
        return query.submit(wire);
      },
      handlePortalSuspended: (...values: unknown[]) =>
        endBatch(query.handlePortalSuspended, values),
      handleCommandComplete: (...values: unknown[]) =>
        endBatch(query.handleCommandComplete, values),
      handleError(error: unknown, wire: unknown) {
        fail(error);
        query.handleError(error, wire);
      },
    });
  };
  submit(
    cursor,
    (query) => send(watched(query as Cursor)),
    (text, start) => {
      const sending = (isShort: boolean) => {
        isAutocommit = isShort;
        return start();
      };
      const result = session.run(text, sending, { values: cursor.values });
      running = result;
      result.catch(fail);
      return result;
    },
  );

  const read = (count: number, done: Method) => {
    const answer: Method = (...results) => reads.delete(answer) && done(...results);
    reads.add(answer);
    return failure ? fail(failure) : void started.then(() => cursor.read(count, answer));
  };
  const close = async () => {
    if (failure && !isReported) {
      throw failure;
    }
    if (!failure) {
      started.then(() => cursor.close(() => {}));
      await running;
    }
  };
  return overriding(cursor, {
    read: (count: number, done?: Method) => (done ? read(count, done) : promisify(read)(count)),
    close: (done?: Method) => (done ? void close().then(() => done(), done) : close()),
  });
}
