/**
 * Runs pg's cursors, row streams and COPY, through members that pg does not document.
 *
 * pg documents only a query's `submit`, which cannot fail a query or delay its success. With
 * `COMMIT` queued behind it, a COPY would report success although the fence may refuse the commit.
 * A session ticket needs no `COMMIT`, but behind PgBouncer it would reach other clients.
 */

import { isDisconnection } from '../refusals.js';
import type { Method } from './driver.js';
import type { Run } from './gate.js';
import { overriding } from './transact.js';

/** A query that writes its own messages. */
export interface Submittable {
  text?: string;
  callback?: unknown;
  /** The cursor inside a stream of pg-query-stream. */
  cursor?: Submittable;
  state?: string;
  destroyed?: boolean;
  handleError(error: unknown, ...rest: unknown[]): void;
  handleReadyForQuery(...values: unknown[]): void;
  close?(done: () => void): void;
  destroy?(): void;
}

/** Gives pg a view of the query, which reports success to `run` before the query learns of it. */
export function submit(own: Submittable, query: Method, run: Run): void {
  const cursor = own.cursor ?? own;
  let isTold = false;
  let isReset = false;
  const send = () =>
    new Promise((handleReadyForQuery, reject) => {
      // A cursor must see its error at once, or the server would wait for its Sync message.
      const handleError = (error: unknown, wire: unknown) => {
        reject(error);
        if (endsSession(error)) {
          fail(error, wire);
        } else if (!isReset) {
          isTold ||= cursor.state !== 'done';
          own.handleError(error, wire);
        }
      };
      query(overriding(own, { handleReadyForQuery, handleError }));
      // A stream that was destroyed while it waited could not close its cursor.
      if (own.destroyed) {
        stop(false);
      }
    });
  const stop = (hasFailed: boolean) => {
    if (cursor.close !== undefined) {
      cursor.close(() => {});
    } else if (hasFailed) {
      own.destroy?.();
    }
  };
  // pg-cursor ignores an error after its last row, and after an error its `close` waits for the
  // server. Only a cursor that has not started does neither.
  const fail = (error: unknown, wire?: unknown) => {
    isTold = true;
    if (cursor.close && cursor.state) {
      isReset = true;
      Object.assign(cursor, { state: 'initialized', connection: null });
    }
    own.handleError(error, wire);
  };
  run(cursor.text ?? '', send, stop).then(
    (wire) => own.handleReadyForQuery(wire),
    (error) => isTold || fail(error),
  );
}

/** A server's error of class 08 may concern another connection, such as a foreign table's. */
function endsSession(error: unknown): boolean {
  const { severity, code } = Object(error);
  return severity ? severity === 'FATAL' || code === '57P01' : isDisconnection(error);
}
