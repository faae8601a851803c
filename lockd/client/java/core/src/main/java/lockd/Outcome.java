package lockd;

import java.util.Arrays;
import java.util.Objects;
import java.util.stream.Stream;

/** The fate of the work on a {@linkplain Lockd#fence fenced data source} after an error. */
public enum Outcome {
  /**
   * The work on a fenced data source under the lock was not committed, so it can be repeated. This
   * says nothing about other effects, such as a mail, or a write through another pool or on a
   * thread without the lock.
   */
  ROLLED_BACK,
  /**
   * A transaction under the lock has committed, but it may have been only a read, such as a query
   * that calls a function. Check the data before you repeat or drop the work.
   */
  COMMITTED,
  /**
   * A commit may have taken effect, or the client has seen no work under the lock. Read the data
   * before you repeat the work.
   */
  UNKNOWN;

  /**
   * Finds the outcome in an exception or among its causes, where Spring and JPA put it. A driver's
   * error under a lock, or a failed acquisition, is {@link #UNKNOWN} if earlier work under the
   * thread's locks has committed. An error that lockd has not marked is always {@link #UNKNOWN},
   * such as one of the application, of another pool, or of work without a lock.
   */
  public static Outcome of(Throwable error) {
    Outcome outcome = ofFailure(error);
    // An error that has also left the guard's own block concerns all tasks under that guard.
    for (Throwable cause : SqlErrors.causes(error)) {
      for (Throwable suppressed : cause.getSuppressed()) {
        if (suppressed instanceof LockLostException lost && lost.coversTasks) {
          outcome = outcome.and(lost.outcome());
        }
      }
    }
    return outcome;
  }

  /** Returns the outcome of the work under all of these acquisitions. */
  static Outcome under(Stream<Hold> holds) {
    return holds.map(Hold::outcome).reduce(ROLLED_BACK, Outcome::and);
  }

  private static Outcome ofFailure(Throwable error) {
    boolean followsNoCommit =
        SqlErrors.causes(error).stream()
            .flatMap(cause -> Arrays.stream(cause.getSuppressed()))
            .anyMatch(NoCommit.class::isInstance);
    return Objects.requireNonNullElse(reportedBy(error), followsNoCommit ? ROLLED_BACK : UNKNOWN);
  }

  private static Outcome reportedBy(Throwable error) {
    for (Throwable cause : SqlErrors.causes(error)) {
      for (Throwable suppressed : cause.getSuppressed()) {
        if (suppressed instanceof Note note) {
          return note.outcome;
        }
      }
      if (cause instanceof LockLostException lost) {
        return lost.outcome();
      }
    }
    return null;
  }

  /** Adds this outcome to a driver's error, which keeps the type that frameworks translate. */
  <T extends Throwable> T attachTo(T error) {
    error.addSuppressed(new Note(this));
    return error;
  }

  /**
   * Adds this outcome of earlier work to an error that reports none. After a commit the result is
   * {@link #UNKNOWN}, because the caller must take the work neither for undone nor for complete.
   */
  <T extends Exception> T precede(T error) {
    if (reportedBy(error) == null) {
      error.addSuppressed(this == ROLLED_BACK ? new NoCommit() : new Note(UNKNOWN));
    }
    return error;
  }

  /** Returns this outcome together with the one that an error reports, if any. */
  Outcome andReportedBy(Throwable error) {
    return and(Objects.requireNonNullElse(reportedBy(error), this));
  }

  /** Returns the outcome of two pieces of work together. */
  Outcome and(Outcome other) {
    return compareTo(other) > 0 ? this : other;
  }

  String describe() {
    return switch (this) {
      case ROLLED_BACK -> "no fenced write was committed";
      case COMMITTED ->
          "fenced writes were committed before this error; do not repeat them blindly. A"
              + " transaction that was only a read can count as a write, so check the data before"
              + " you repeat or drop the work. After a batch, its update counts show which"
              + " statements are stored";
      case UNKNOWN -> "a commit may have taken effect; read the data before you repeat the work";
    };
  }

  /**
   * Marks an error that no commit has preceded. Any {@link Note} overrides it, because the error
   * can become the cause of a later one.
   */
  private static final class NoCommit extends Exception {
    private static final long serialVersionUID = 1;

    NoCommit() {
      super(ROLLED_BACK.describe(), null, false, false);
    }
  }

  private static final class Note extends Exception {
    private static final long serialVersionUID = 1;

    private final Outcome outcome;

    Note(Outcome outcome) {
      super(outcome.describe(), null, false, false);
      this.outcome = outcome;
    }
  }
}
