package lockd;

import java.sql.BatchUpdateException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Fences the successive transactions of one borrowed connection. Tickets are presented at the first
 * statement under a lock, because frameworks first set the isolation level, and may take the lock
 * after they have borrowed the connection.
 */
final class Transactions {
  /** PostgreSQL's state for a statement that cannot run in a transaction, such as VACUUM. */
  private static final String NEEDS_AUTO_COMMIT = "25001";

  /** PostgreSQL's state for a COMMIT or ROLLBACK in a procedure that runs in a transaction. */
  private static final String ENDS_TRANSACTION = "2D000";

  /** PostgreSQL's states for a prepared statement that DDL has outdated, or that is gone. */
  private static final Set<String> NEEDS_PREPARING = Set.of("0A000", "26000");

  private static final int VALIDATION_TIMEOUT_S = 5;

  /** A call of the driver. */
  interface Action {
    Object run() throws SQLException;
  }

  private final Lockd client;
  private final Coverage coverage;
  private final Connection connection;
  private final boolean isBorrowedByJpa = JpaBorrower.isOnStack();

  /** Keeps a thread that shares the connection out of another thread's auto-commit statement. */
  private final ReentrantLock mutex = new ReentrantLock();

  private volatile Transaction open;

  /** The outcome under the last transaction's locks, for the errors of after-commit callbacks. */
  private volatile Outcome lastOutcome = Outcome.ROLLED_BACK;

  /** The thread that lists this connection in {@link ThreadLocks#jpaConnections}, or null. */
  private ThreadLocks jpaThread;

  private boolean isBegunBySql;
  private boolean isDiscarded;
  private boolean isUnwrapped;

  /** Whether the open transaction is lockd's own, around an auto-commit statement. */
  private boolean isAlone;

  Transactions(Coverage coverage, Connection connection) throws SQLException {
    this.client = coverage.client;
    this.coverage = coverage;
    this.connection = connection;
    this.open = new Transaction(coverage, connection);
    noteJpaTransaction();
  }

  Transaction current() {
    return open;
  }

  boolean isStrict() {
    return coverage.isStrict();
  }

  /** pgjdbc's large objects call the server, whereas those of the other drivers are copies. */
  boolean fencesLargeObjects() throws SQLException {
    return isStrict() && Dialect.of(connection) == Dialect.POSTGRESQL;
  }

  boolean willClearWarnings() throws SQLException {
    return isAlone && Dialect.of(connection) == Dialect.MYSQL;
  }

  /** Keeps an error of this transaction from counting as a rollback of earlier commits. */
  SQLException withOutcome(SQLException error, Transaction failed) {
    ThreadLocks thread = client.threadLocks();
    Outcome earlier = thread.active().isEmpty() ? lastOutcome : thread.outcome();
    return earlier.and(failed.outcomeOfLocks()).precede(error);
  }

  /** Runs a statement. {@code statement} is null for a write through a result set. */
  Object execute(Statement statement, SqlText sql, Action action) throws SQLException {
    return exclusively(
        () -> {
          noteJpaTransaction();
          if (!isUnderLock()) {
            return executeWithoutLock(sql, action);
          } else if (sql.beginsOrEnds() || isBegunBySql) {
            throw new SQLNonTransientException(
                "lockd cannot fence a transaction that SQL text begins or ends: use"
                    + " setAutoCommit(false), commit() and rollback()",
                SqlErrors.INVALID_STATE);
          } else if (sql.kind == SqlText.Kind.SETTINGS) {
            // SET TRANSACTION must precede every query, including the one that presents tickets.
            return action.run();
          } else if (sql.continuesAfterEnd() && Dialect.of(connection) == Dialect.POSTGRESQL) {
            coverage.report(Coverage.Gap.AFTER_END);
          } else if (sql.kind == SqlText.Kind.ROLLBACK_TO && !sql.hasSeveral()) {
            return rollback(sql.savepoint, action);
          }
          return connection.getAutoCommit()
              ? executeInAutoCommit(statement, sql, action)
              : executeInTransaction(sql, action);
        });
  }

  /** Runs a prepared statement's batch, or a batch of these texts. */
  Object executeBatch(
      Statement statement, SqlText prepared, List<String> texts, boolean isLarge, Action action)
      throws SQLException {
    return exclusively(
        () -> {
          SqlText sql = prepared == null ? SqlText.WRITE : prepared;
          if (!isUnderLock()) {
            return execute(statement, sql, action);
          }
          MySqlBatches batches = new MySqlBatches(this, connection);
          List<SqlText> each = texts.stream().map(SqlText::new).toList();
          sql = each.stream().filter(SqlText::beginsOrEnds).findFirst().orElse(sql);
          if (sql.beginsOrEnds()) {
            return execute(statement, sql, action);
          } else if (Dialect.of(connection) != Dialect.MYSQL) {
            return execute(statement, texts.isEmpty() ? sql : SqlText.ofBatch(texts), action);
          } else if (each.stream().anyMatch(SqlText::mayEndTickets)) {
            long[] counts = batches.executeOneByOne(statement, texts);
            return isLarge ? counts : Arrays.stream(counts).mapToInt(it -> (int) it).toArray();
          }
          return execute(
              statement, sql, sql.mayEndTickets() ? action : () -> batches.watch(action, isAlone));
        });
  }

  /** Keeps the caller's locks for a batch, which MyBatis for example sends only at the commit. */
  void addedToBatch() throws SQLException {
    exclusively(
        () -> {
          ThreadLocks caller = client.threadLocks();
          for (Guard guard : coverage.guards(caller)) {
            if (!connection.getAutoCommit()) {
              open.keep(guard.hold, caller);
            }
          }
          return null;
        });
  }

  Object commit() throws SQLException {
    return exclusively(
        () -> {
          try {
            if (mayHaveUnseenWrites()) {
              // The driver's object may have written. Tickets also fence the statements before
              // them.
              presentIfInTransaction(SqlText.UNSEEN, () -> null);
            }
            open.beginCommit(coverage.guards(client.threadLocks()));
          } catch (SQLException e) {
            throw rolledBack(e);
          }
          boolean isCommitted = false;
          try {
            isCommitted = open.endTickets("COMMIT");
            connection.commit();
          } catch (SQLException e) {
            if (!isCommitted) {
              throw failedCommit(e);
            }
            discard(e);
          }
          open.record(Outcome.COMMITTED);
          forget();
          return null;
        });
  }

  Object rollback(Action action) throws SQLException {
    return exclusively(
        () -> {
          if (open.isFenced()) {
            return rollbackFenced();
          }
          forget();
          return isDiscarded ? null : action.run();
        });
  }

  Object setSavepoint(Action action) throws SQLException {
    // A rollback to a savepoint ends the tickets presented after it in PostgreSQL, so present them
    // before the savepoint.
    return exclusively(
        () -> {
          Object savepoint = presentIfInTransaction(SqlText.SAVEPOINT, action);
          open.setSavepoint(savepoint);
          return savepoint;
        });
  }

  Object rollback(Object savepoint, Action action) throws SQLException {
    return exclusively(
        () -> {
          Object result = watch(action);
          open.rolledBackTo(savepoint);
          return result;
        });
  }

  Object setAutoCommit(boolean autoCommit) throws SQLException {
    return exclusively(
        () -> {
          // JDBC commits the open transaction when autocommit is switched on.
          if (autoCommit && (open.isFenced() || mayHaveUnseenWrites())) {
            commit();
          }
          connection.setAutoCommit(autoCommit);
          if (autoCommit) {
            forget();
          }
          noteJpaTransaction();
          return null;
        });
  }

  /** Presents tickets before a query of the driver's own, which may take the snapshot. */
  Object lookUp(Action action) throws SQLException {
    return exclusively(() -> presentIfInTransaction(SqlText.LOOKUP, action));
  }

  /** Presents tickets before a write to a large object, which pgjdbc refuses in auto-commit. */
  Object writeLargeObject(Action action) throws SQLException {
    return exclusively(() -> presentIfInTransaction(SqlText.WRITE, action));
  }

  /** Is {@link #lookUp} for a call in which only the drivers of this database make a query. */
  Object lookUpIn(Dialect dialect, Action action) throws SQLException {
    return isUnderLock() && Dialect.of(connection) == dialect ? lookUp(action) : watch(action);
  }

  /** Presents tickets before the caller gets an object of the driver, as it needs for COPY. */
  Object unwrap(Action action, boolean canSend) throws SQLException {
    return exclusively(
        () -> {
          if (canSend && isUnderLock() && connection.getAutoCommit()) {
            coverage.report(Coverage.Gap.UNWRAPPED);
            open.checkLocks(coverage.guards(client.threadLocks()));
          }
          isUnwrapped |= canSend;
          Object own = presentIfInTransaction(SqlText.UNSEEN, action);
          open.expose();
          return own;
        });
  }

  /** Runs any other call. Its error, such as one in a streamed result, may end the transaction. */
  Object watch(Action action) throws SQLException {
    try {
      return action.run();
    } catch (SQLException e) {
      mutex.lock();
      try {
        open.failed(e);
      } finally {
        mutex.unlock();
      }
      throw e;
    }
  }

  /** Keeps locks until the open transaction ends. */
  void keep(Hold hold, ThreadLocks thread) {
    mutex.lock();
    try {
      if (jpaThread == thread) {
        open.keep(hold, thread);
      }
    } finally {
      mutex.unlock();
    }
  }

  Object close() throws SQLException {
    return exclusively(
        () -> {
          try (connection) {
            return open.isFenced() ? rollbackFenced() : null;
          } catch (SQLException e) {
            // The server rolls back for a discarded connection, which is all that was asked for.
            if (isDiscarded) {
              return null;
            }
            throw e;
          } finally {
            forget();
          }
        });
  }

  Object abort(Action action) throws SQLException {
    // Abort without taking the mutex, because the purpose is to stop a running statement.
    action.run();
    return exclusively(
        () -> {
          forget();
          return null;
        });
  }

  private boolean isUnderLock() {
    if (open.isFenced()) {
      return true;
    }
    ThreadLocks thread = client.threadLocks();
    return !coverage.guards(thread).isEmpty() || !thread.unflushed.isEmpty();
  }

  private boolean mayHaveUnseenWrites() throws SQLException {
    return isUnwrapped
        && !open.isFenced()
        && isUnderLock()
        && !connection.getAutoCommit()
        && (coverage.isStrict() || open.takesLateTickets());
  }

  private void noteJpaTransaction() throws SQLException {
    if (isBorrowedByJpa && jpaThread == null && !connection.getAutoCommit()) {
      jpaThread = client.threadLocks();
      jpaThread.jpaConnections.add(this);
    }
  }

  private Object presentIfInTransaction(SqlText sql, Action action) throws SQLException {
    return isUnderLock() && !connection.getAutoCommit()
        ? executeInTransaction(sql, action)
        : action.run();
  }

  private Object executeWithoutLock(SqlText sql, Action action) throws SQLException {
    Object result;
    try {
      result = action.run();
    } catch (SQLException e) {
      throw SqlErrors.nonTransient(e);
    }
    if (sql.kind == SqlText.Kind.END) {
      isBegunBySql = false;
      forget();
    } else if (connection.getAutoCommit()) {
      isBegunBySql |= sql.kind == SqlText.Kind.BEGIN;
    } else if (sql.kind != SqlText.Kind.SETTINGS) {
      open.ran(sql, true);
    }
    return result;
  }

  private Object executeInTransaction(SqlText sql, Action action) throws SQLException {
    ThreadLocks caller = client.threadLocks();
    caller.unflushed.forEach(hold -> open.keep(hold, caller));
    return fenced(sql, action);
  }

  private Object executeInAutoCommit(Statement statement, SqlText sql, Action action)
      throws SQLException {
    int fetchSize = statement == null ? 0 : statement.getFetchSize();
    Dialect dialect = Dialect.of(connection);
    boolean streams = dialect == Dialect.MYSQL && sql.kind == SqlText.Kind.QUERY && fetchSize != 0;
    if (streams && !(coverage.isStrict() && sql.mayWrite())) {
      // No COMMIT can follow a result that is still streaming. Presenting the tickets before the
      // query shuts out earlier holders, and only a function that writes needs more.
      executeAlone(null, 0, SqlText.LOOKUP, () -> null);
      try {
        return action.run();
      } catch (SQLException e) {
        if (!SqlErrors.is(FenceRefusal.NO_TICKET, e)) {
          throw SqlErrors.nonTransient(e);
        }
      }
    }
    try {
      return executeAlone(statement, fetchSize, sql, action);
    } catch (SQLException e) {
      if (dialect == Dialect.POSTGRESQL && SqlErrors.state(e).equals(ENDS_TRANSACTION)) {
        throw SqlErrors.endsTransaction(e);
      } else if (dialect != Dialect.POSTGRESQL || e instanceof BatchUpdateException) {
        throw e;
      } else if (NEEDS_PREPARING.contains(SqlErrors.state(e)) && !sql.mayHideCommit()) {
        // pgjdbc makes this retry itself, but only outside a transaction.
        return executeAlone(statement, fetchSize, sql, action);
      } else if (!SqlErrors.state(e).equals(NEEDS_AUTO_COMMIT)) {
        throw e;
      } else if (!sql.isMaintenance()) {
        coverage.report(Coverage.Gap.OUTSIDE_TRANSACTION);
      }
      // Statements such as VACUUM write no rows, so they need no ticket.
      return action.run();
    }
  }

  /** Runs an auto-commit statement in a transaction of its own, which can carry tickets. */
  private Object executeAlone(Statement statement, int fetchSize, SqlText sql, Action action)
      throws SQLException {
    connection.setAutoCommit(false);
    isAlone = true;
    try {
      // In a transaction, a fetch size makes pgjdbc read through a cursor, which the commit closes.
      if (fetchSize != 0) {
        statement.setFetchSize(0);
      }
      Object result;
      try {
        result = fenced(sql, action);
      } catch (SQLException e) {
        throw e instanceof BatchUpdateException batch && keepsPartOf(batch)
            ? commitPartOf(batch)
            : rolledBack(SqlErrors.withoutRows(e));
      }
      commit();
      return result;
    } finally {
      isAlone = false;
      if (open.isFenced()) {
        rolledBack(new SQLException("an exception has left the transaction open"));
      }
      restore(statement, fetchSize);
    }
  }

  /** In auto-commit mode, MariaDB and MySQL store the statements of a batch that succeed. */
  private boolean keepsPartOf(BatchUpdateException batch) throws SQLException {
    return !open.wasRolledBack()
        && SqlErrors.reportsRows(batch)
        && Dialect.of(connection) == Dialect.MYSQL;
  }

  private SQLException commitPartOf(BatchUpdateException batch) throws SQLException {
    commit();
    return Outcome.COMMITTED.attachTo(batch);
  }

  private void restore(Statement statement, int fetchSize) {
    try {
      connection.setAutoCommit(true);
      if (fetchSize != 0) {
        statement.setFetchSize(fetchSize);
      }
    } catch (SQLException e) {
      // Do not throw, because the statement's own outcome matters more; but discard the connection,
      // on which later statements would never be committed.
      discard(e);
    }
  }

  /** Checks the locks, presents the tickets that the transaction lacks, and runs the action. */
  private Object fenced(SqlText sql, Action action) throws SQLException {
    ThreadLocks caller = client.threadLocks();
    open.join(caller, coverage.guards(caller));
    boolean isSent = false;
    try {
      open.presentBefore(sql);
      isSent = true;
      Object result = action.run();
      open.ran(sql, true);
      return result;
    } catch (SQLException e) {
      if (isSent) {
        open.ran(sql, false);
      }
      open.failed(e);
      throw open.explain(e);
    }
  }

  /** Ends a transaction whose COMMIT has failed, and returns the error with its outcome. */
  private SQLException failedCommit(SQLException cause) throws SQLException {
    // Even if the lock is lost by now, the transaction may have committed before.
    SQLException error = SqlErrors.nonTransient(cause);
    if (SqlErrors.is(FenceRefusal.STALE, cause)
        || !SqlErrors.mayFollowCommit(cause) && connection.isValid(VALIDATION_TIMEOUT_S)) {
      open.record(Outcome.ROLLED_BACK);
      return rolledBack(open.explain(cause));
    }
    open.record(Outcome.UNKNOWN);
    // A framework's rollback now does nothing. Its failure would replace this error.
    discard(error);
    forget();
    return Outcome.UNKNOWN.attachTo(error);
  }

  /** Rolls back after a failure, and returns that failure. */
  private SQLException rolledBack(SQLException failure) {
    try {
      rollbackFenced();
    } catch (SQLException e) {
      failure.addSuppressed(e);
    }
    return failure;
  }

  private Object rollbackFenced() throws SQLException {
    try {
      open.endTickets("ROLLBACK");
      connection.rollback();
      return null;
    } catch (SQLException e) {
      if (open.mayHaveTickets() || open.wasRefused()) {
        discard(e);
      }
      // The fence ends a stale writer's session, and so its transaction. Reporting the ended
      // session here would make frameworks replace the fence's refusal by that error.
      if (isDiscarded && (open.hasLostLock() || open.wasRefused())) {
        return null;
      }
      throw e;
    } finally {
      forget();
    }
  }

  /** Closes the physical connection, so that the pool cannot lend it out with tickets on it. */
  private void discard(SQLException cause) {
    try {
      connection.abort(Runnable::run);
      isDiscarded = true;
    } catch (SQLException e) {
      cause.addSuppressed(e);
    }
  }

  private void forget() {
    lastOutcome = open.outcomeOfLocks();
    open.releaseLocks();
    open = new Transaction(coverage, connection);
    if (jpaThread != null) {
      jpaThread.jpaConnections.remove(this);
      jpaThread = null;
    }
  }

  private Object exclusively(Action action) throws SQLException {
    mutex.lock();
    try {
      return action.run();
    } finally {
      mutex.unlock();
    }
  }
}
