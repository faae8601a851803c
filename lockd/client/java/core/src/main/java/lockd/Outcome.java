package lockd;

import java.sql.SQLException;
import java.util.Objects;

/** The fate of the work on a {@linkplain Lockd#fence fenced data source} after an error. */
public enum Outcome {
  /**
   * No work on a fenced data source was committed under the lock, so that work can be repeated.
   * This says nothing about other effects, such as a mail, or a write through another pool or on a
   * thread without the lock.
   */
  ROLLED_BACK,
  /**
   * A transaction under the lock has committed, but it may have been only a read, such as a query
   * that calls a function. Check the data before you repeat or drop the work.
   */
  COMMITTED,
  /** A commit may have taken effect. Read the data before you repeat the work. */
  UNKNOWN;

  /**
   * Finds the outcome in an exception or among its causes, where Spring and JPA put it. Another
   * error of the database or of lockd is {@link #UNKNOWN} if earlier work under the lock has
   * committed, and otherwise {@link #ROLLED_BACK}. An error of the application is {@link #UNKNOWN}:
   * it may follow a commit, and Spring commits on a checked exception.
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

  private static Outcome ofFailure(Throwable error) {
    boolean isKnown =
        SqlErrors.causes(error).stream()
            .anyMatch(it -> it instanceof SQLException || it instanceof LockdException);
    return Objects.requireNonNullElse(reportedBy(error), isKnown ? ROLLED_BACK : UNKNOWN);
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
    return this == ROLLED_BACK || reportedBy(error) != null ? error : UNKNOWN.attachTo(error);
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

  private static final class Note extends Exception {
    private static final long serialVersionUID = 1;

    private final Outcome outcome;

    Note(Outcome outcome) {
      super(outcome.describe(), null, false, false);
      this.outcome = outcome;
    }
  }
}
