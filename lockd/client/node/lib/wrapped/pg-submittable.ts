/**
 * Runs pg's cursors, row streams and COPY, through the Submittable protocol between pg and a query.
 *
 * A query learns of its success only after the commit, which the fence may refuse.
 */

import { EventEmitter } from 'node:events';
import { Readable } from 'node:stream';
import { isDisconnection } from '../refusals.js';
import type { Run } from './session.js';
import { type Method, overriding } from './views.js';

/** A query that writes its own messages. */
export interface Submittable {
  text?: string;
  callback?: unknown;
  /** The cursor inside a stream of pg-query-stream. */
  cursor?: Submittable;
  destroyed?: boolean;
  submit(wire: unknown): unknown;
  handleError(error: unknown, ...rest: unknown[]): void;
  handleReadyForQuery(...values: unknown[]): void;
  close?(done: () => void): void;
}

/** Gives pg a view of the query, which reports success to `run` before the query learns of it. */
export function submit(own: Submittable, query: Method, run: Run): void {
  const cursor = own.cursor ?? own;
  const rows = own.cursor && own instanceof Readable ? own : undefined;
  let isTold = false;
  let isComplete = false;
  const send = () =>
    new Promise((resolve, reject) => {
      const view = overriding(own, {
        submit(wire: unknown) {
          const error = own.submit(wire);
          // A stream that was destroyed while it waited could not close its cursor.
          if (own.destroyed) {
            closeCursor();
          }
          return error;
        },
        handleReadyForQuery(wire: unknown) {
          isComplete = true;
          resolve(wire);
        },
        // A cursor must see its error at once, or the server would wait for its Sync message.
        handleError(error: Error, wire: unknown) {
          isTold = true;
          reject(error);
          if (rows && endsSession(error)) {
            // With an open cursor, `destroy` would wait for the server forever.
            closeCursor();
            // A stream that has no reader yet must not crash the process.
            rows.on('error', () => {});
            failClosed(error);
          } else {
            own.handleError(error, wire);
          }
        },
      });
      query(view);
    });
  const closeCursor = () => cursor.close?.(() => {});
  // A closed cursor ignores `handleError`, and a cursor closes itself after its last row.
  const failClosed = (error: Error) => {
    if (rows) {
      rows.destroy(error);
      (own.callback as Method | undefined)?.(error);
    } else if (own instanceof EventEmitter && own.listenerCount('error') > 0) {
      own.emit('error', error);
    }
  };
  run(cursor.text ?? '', send).then(
    (wire) => own.handleReadyForQuery(wire),
    (error) => isTold || (isComplete && cursor.close ? failClosed(error) : own.handleError(error)),
  );
}

/** A server's error of class 08 may concern another connection, such as a foreign table's. */
function endsSession(error: unknown): boolean {
  const { severity, code } = Object(error);
  return severity ? severity === 'FATAL' || code === '57P01' : isDisconnection(error);
}
