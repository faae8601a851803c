package lockd;

import java.sql.BatchUpdateException;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.sql.SQLTransactionRollbackException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.regex.Pattern;

/** Classifies the errors of drivers, and builds those of the fenced data source. */
final class SqlErrors {
  /** The standard's SQLSTATE for an invalid transaction state. */
  static final String INVALID_STATE = "25000";

  /** The SQLSTATE for work that lockd refuses because it would not be fenced. */
  static final String CANNOT_FENCE = "55000";

  /** The remedy for work that does not fit into one transaction. */
  static final String USE_A_LOGIN =
      "run it on a connection that logs in with Guard.login(url), or without the lock's protection"
          + " in Lockd.withoutLocks";

  /** Limits a search, because causes can form a cycle. */
  private static final int CAUSES_MAX = 16;

  /** The states of a broken, killed or replaced connection, and of an unknown completion. */
  private static final Pattern BROKEN = Pattern.compile("08...|57P0.|25S03|40003");

  /** MariaDB's error for a killed connection. Its state is also that of a cancelled statement. */
  private static final int CONNECTION_KILLED = 1927;

  private static final Pattern TICKET = Pattern.compile("\\blk\\d+\\.[\\w.-]{16,}");

  private SqlErrors() {}

  /** Returns an error and its causes. */
  static List<Throwable> causes(Throwable error) {
    List<Throwable> causes = new ArrayList<>();
    for (; error != null && causes.size() < CAUSES_MAX; error = error.getCause()) {
      causes.add(error);
    }
    return causes;
  }

  static String state(SQLException error) {
    return Objects.requireNonNullElse(error.getSQLState(), "");
  }

  static boolean is(FenceRefusal refusal, SQLException error) {
    return FenceRefusal.of(error).orElse(null) == refusal;
  }

  static boolean isBrokenConnection(SQLException error) {
    return BROKEN.matcher(state(error)).matches() || error.getErrorCode() == CONNECTION_KILLED;
  }

  /** Returns whether the driver may have failed to read the answer to a successful commit. */
  static boolean mayFollowCommit(SQLException error) {
    return isBrokenConnection(error) || error.getCause() instanceof OutOfMemoryError;
  }

  /** MariaDB's driver reports refusals as transient errors, which frameworks would retry. */
  static SQLException nonTransient(SQLException error) {
    return FenceRefusal.of(error)
        .filter(refusal -> refusal != FenceRefusal.UNAVAILABLE)
        .filter(refusal -> !(error instanceof SQLNonTransientException))
        .<SQLException>map(refusal ->
            new SQLNonTransientException(
                error.getMessage(), refusal.sqlState(), error.getErrorCode(), error))
        .orElse(error);
  }

  static SQLException noGateway() {
    return new SQLNonTransientException(
        "no gateway accepted the tickets, so writes would not be fenced: connect the pool to"
            + " lockd's gateway, not to the database. If this is a replica, which may miss the"
            + " previous holder's writes, read from the primary, or leave the locks with"
            + " Lockd.withoutLocks",
        CANNOT_FENCE);
  }

  static SQLException noLock() {
    return noLock("this statement is outside any lock's block", "give its thread the lock");
  }

  static SQLException blockHasEnded(Wants locks) {
    return noLock(
        "the block of lock " + locks + " has ended before this statement",
        "wait for it in the block, or give it a lock that is held");
  }

  private static SQLException noLock(String cause, String remedy) {
    String text =
        "%s (NoLock). If the work needs a lock, %s with Lockd.lend. If it needs none, run it in"
            + " Lockd.withoutLocks. Under `lockd lock --login`, use the pool's strict(false)";
    // The caller's earlier work may have run anywhere.
    return Outcome.UNKNOWN.attachTo(
        new SQLNonTransientException(text.formatted(cause, remedy), CANNOT_FENCE));
  }

  static SQLException lost(LockLostException loss) {
    return new SQLNonTransientException(
        loss.getMessage()
            + ". To record the failure, or for unrelated work, use Lockd.withoutLocks (FN001)",
        FenceRefusal.STALE.sqlState(),
        loss);
  }

  /** Returns whether the error refuses work because its lock was taken from the holder. */
  static boolean followsLoss(SQLException error) {
    return is(FenceRefusal.STALE, error)
        && causes(error).stream()
            .noneMatch(it -> it instanceof LockLostException lost && !lost.wasTaken);
  }

  /** Adds the remedy to a gateway's refusal of tickets that follow the snapshot. */
  static SQLException ofPresentation(SQLException error, Wants locks) {
    if (!is(FenceRefusal.MISPLACED, error) || !("" + error.getMessage()).contains("snapshot")) {
      return error;
    }
    String text =
        "lock %s cannot join this transaction: take the lock before the transaction's first read,"
            + " or use READ COMMITTED (%s)";
    String reason = error.getMessage().lines().findFirst().orElseThrow();
    return new SQLNonTransientException(
        text.formatted(locks, reason),
        FenceRefusal.MISPLACED.sqlState(),
        error.getErrorCode(),
        error);
  }

  /** Reports a transaction that cannot commit. It is transient if its cause was a conflict. */
  static SQLException aborted(SQLException cause) {
    String text =
        "the database has rolled this transaction back after an earlier error, so it cannot commit:"
            + " repeat the whole transaction. The error was: "
            + cause.getMessage();
    return state(cause).startsWith("40")
        ? new SQLTransactionRollbackException(text, state(cause), cause.getErrorCode(), cause)
        : new SQLException(text, INVALID_STATE, cause);
  }

  /** Explains an error that the same statement would not get in auto-commit mode without a lock. */
  static SQLException endsTransaction(SQLException cause) {
    String text =
        "under a lock, lockd runs each statement in a transaction, which a procedure or DO block"
            + " cannot end: remove its COMMIT and ROLLBACK, or "
            + USE_A_LOGIN
            + ". The error was: ";
    return new SQLNonTransientException(text + cause.getMessage(), state(cause), cause);
  }

  /** Corrects the update counts of a batch whose transaction was rolled back. */
  static SQLException withoutRows(SQLException error) {
    if (!(error instanceof BatchUpdateException batch) || !reportsRows(batch)) {
      return error;
    }
    long[] counts = new long[batch.getLargeUpdateCounts().length];
    Arrays.fill(counts, Statement.EXECUTE_FAILED);
    var corrected =
        new BatchUpdateException(
            error.getMessage(), state(error), error.getErrorCode(), counts, error.getCause());
    corrected.setNextException(error.getNextException());
    return corrected;
  }

  static boolean reportsRows(BatchUpdateException error) {
    long[] counts = error.getLargeUpdateCounts();
    return counts != null && Arrays.stream(counts).anyMatch(it -> it != Statement.EXECUTE_FAILED);
  }

  /** Removes tickets from an error of lockd's own statement, which a driver may quote in part. */
  static SQLException withoutTickets(SQLException error) {
    if (causes(error).stream().noneMatch(it -> TICKET.matcher("" + it.getMessage()).find())) {
      return error;
    }
    String text = TICKET.matcher("" + error.getMessage()).replaceAll("<ticket>");
    return new SQLException(text, error.getSQLState(), error.getErrorCode());
  }
}
