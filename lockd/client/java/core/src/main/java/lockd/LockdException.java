package lockd;

/**
 * A failed call. After a failed acquisition the caller holds nothing, and the client withdraws the
 * request.
 */
public class LockdException extends RuntimeException {
  private static final long serialVersionUID = 1;

  /** The kind of a failure. Only {@link #UNAVAILABLE} is worth a retry without a change. */
  public enum Code {
    /** The configuration is missing, invalid or not supported. */
    CONFIG,
    /** No leader answered in time. */
    UNAVAILABLE,
    /** The cell refused the certificate, the session or the request. */
    REFUSED,
    /** The thread would wait for a lock that it holds itself, or in a cycle of waiting threads. */
    DEADLOCK,
    /** The client is closed. */
    CLOSED,
    /** The lock is no longer held: see {@link LockLostException}. */
    LOCK_LOST
  }

  private final Code code;

  LockdException(Code code, String message) {
    super(message);
    this.code = code;
  }

  /** Returns the kind of this failure. */
  public Code code() {
    return code;
  }
}
