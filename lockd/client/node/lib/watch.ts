/** Listens for the errors of a connection that lockd uses. */

export interface Emitter {
  on(event: 'error', listener: (error: Error) => void): unknown;
  off(event: 'error', listener: (error: Error) => void): unknown;
}

/**
 * Records the failure of a connection. Without a listener, the `error` event of a session that
 * the fence ends between two statements would end the process.
 */
export class Watch {
  error: Error | undefined;
  readonly #connection: Emitter;
  readonly #listener = (error: Error) => {
    this.error ??= error;
  };

  constructor(connection: Emitter) {
    this.#connection = connection;
    connection.on('error', this.#listener);
  }

  /** A failed connection keeps the listener, because it may report its end once more. */
  stop(): void {
    if (this.error === undefined) {
      this.#connection.off('error', this.#listener);
    }
  }
}
