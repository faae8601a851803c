package lockd;

import java.sql.SQLException;
import java.util.Optional;

/** The reason why a gateway or a {@link FencedDataSource} refused a statement. */
public enum FenceRefusal {
  /** The lock is lost. Stop, and acquire it again before you repeat the work. */
  STALE("FN001"),
  /**
   * The thread holds no lock that covers the write. By default a gateway requires no tickets, and
   * passes such a write.
   */
  NO_TICKET("FN002"),
  /** The ticket is not of the cell that the gateway trusts. */
  INVALID_TICKET("FN003"),
  /** The fence cannot decide now. This is the only refusal that is worth a retry. */
  UNAVAILABLE("FN004"),
  /** A ticket cannot be presented at this point, for example after the transaction's snapshot. */
  MISPLACED("FN005");

  private final String sqlState;

  FenceRefusal(String sqlState) {
    this.sqlState = sqlState;
  }

  /** Finds a refusal in an exception or among its causes, where Spring and JPA put it. */
  public static Optional<FenceRefusal> of(Throwable error) {
    for (Throwable cause : SqlErrors.causes(error)) {
      for (FenceRefusal refusal : values()) {
        if (cause instanceof SQLException sql && refusal.sqlState.equals(sql.getSQLState())) {
          return Optional.of(refusal);
        }
      }
    }
    return Optional.empty();
  }

  /** Returns the SQLSTATE of this refusal. */
  public String sqlState() {
    return sqlState;
  }
}
