package lockd;

/** Reports that a lock is no longer held. Stop the work, and close the lock's guard. */
public final class LockLostException extends LockdException {
  private static final long serialVersionUID = 1;

  /** The reason why a lock is no longer held. */
  public enum Reason {
    /**
     * The session was not renewed in time: the process was paused, the cell was unreachable, or the
     * nodes refused this client's certificate. The exception's message reports a refusal.
     */
    LEASE_RAN_OUT,
    /** The cell ended the session. */
    SESSION_ENDED,
    /** An operator broke the lock. */
    BROKEN,
    /** The client was closed. */
    CLIENT_CLOSED,
    /** The program closed or abandoned the guard. */
    RELEASED,
    /** The limit of {@link LockRequest#atMost}, or ShedLock's {@code lockAtMostFor}, has passed. */
    HELD_TOO_LONG
  }

  private final Reason reason;
  private final Outcome outcome;

  /** Whether this comes from closing a guard whose tasks had outcomes of their own. */
  final boolean coversTasks;

  /** Whether the lock was taken from its holder, and not just given up before this work. */
  final boolean wasTaken;

  LockLostException(Hold hold, Session.Loss loss, Outcome outcome, boolean coversTasks) {
    super(
        Code.LOCK_LOST,
        "lock " + hold.wants + " is no longer held: " + loss.text() + advice(hold, outcome));
    this.reason = loss.reason();
    this.outcome = outcome;
    this.coversTasks = coversTasks;
    this.wasTaken = loss.reason() != Reason.RELEASED || hold.wasLost();
  }

  /**
   * Returns whether a transaction has committed under the lock, or in {@link Guard#call}. It may
   * have been only a read: see {@link Outcome#COMMITTED}.
   */
  public Outcome outcome() {
    return outcome;
  }

  /** Returns the reason why the lock is no longer held. */
  public Reason reason() {
    return reason;
  }

  private static String advice(Hold hold, Outcome outcome) {
    if (outcome == Outcome.ROLLED_BACK) {
      return "; stop the work, and acquire the lock again";
    }
    return hold.hasSeenWork()
        ? " (" + outcome.describe() + ")"
        : "; stop the work, and check its effects before you repeat it";
  }
}
