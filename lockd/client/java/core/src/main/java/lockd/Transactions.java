package lockd;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Fences the successive transactions of one borrowed connection. Tickets are presented at the first
 * statement under a lock, because frameworks first set the isolation level, and may take the lock
 * after they have borrowed the connection.
 */
final class Transactions {
  private static final int VALIDATION_TIMEOUT_S = 5;

  private static final String CLOSED_UNFINISHED =
      "a connection was closed in a fenced transaction, so lockd has ended its session, and the"
          + " server rolls back. Commit or roll back before you close it. If a transaction manager"
          + " commits later, wrap the data source that the manager itself uses. This is"
          + " logged once.";

  /** A call of the driver. */
  interface Action {
    Object run() throws SQLException;
  }

  private final Lockd client;
  private final Coverage coverage;
  private final Connection connection;
  private final AutoCommit autoCommit;
  private final boolean isBorrowedByJpa = JpaBorrower.isOnStack();

  /** Keeps a thread that shares the connection out of another thread's auto-commit statement. */
  private final ReentrantLock mutex = new ReentrantLock();

  private volatile Transaction open;

  /** The thread that lists this connection in {@link ThreadLocks#jpaConnections}, or null. */
  private ThreadLocks jpaThread;

  private Dialect dialect;
  private boolean isBegunBySql;

  /** Whether this wrapper has seen the end of a transaction, or auto-commit being switched off. */
  private boolean seesBoundaries;

  private boolean isDiscarded;
  private boolean isUnwrapped;
  private boolean isReturned;

  /** Whether work was refused after a loss, so that the session must not outlive the loan. */
  private volatile boolean hasSeenLoss;

  Transactions(Coverage coverage, Connection connection) throws SQLException {
    this.client = coverage.client;
    this.coverage = coverage;
    this.connection = connection;
    this.autoCommit = new AutoCommit(this, connection);
    this.open = new Transaction(coverage, connection);
    noteJpaTransaction();
  }

  Transaction current() {
    return open;
  }

  Dialect dialect() throws SQLException {
    if (dialect == null) {
      dialect = Dialect.of(connection);
    }
    return dialect;
  }

  /** pgjdbc's large objects call the server, whereas those of the other drivers are copies. */
  boolean fencesLargeObjects() throws SQLException {
    return dialect() == Dialect.POSTGRESQL;
  }

  boolean willClearWarnings() throws SQLException {
    return autoCommit.isOpen() && dialect() == Dialect.MYSQL;
  }

  /** Records an error for the application, and makes its outcome include earlier commits. */
  SQLException reported(SQLException error, Transaction failed) {
    if (SqlErrors.followsLoss(error)) {
      hasSeenLoss = true;
    }
    return coverage.withOutcome(error, failed.locks());
  }

  /** Creates a statement. A failure counts as work under the caller's locks, for their outcome. */
  Object makeStatement(Action action) throws SQLException {
    try {
      return action.run();
    } catch (SQLException e) {
      coverage.bindings().forEach(binding -> binding.hold().noteWork(client.threadLocks()));
      throw e;
    }
  }

  /** Runs a statement. {@code statement} is null for a write through a result set. */
  Object execute(Statement statement, SqlText sql, Action action) throws SQLException {
    return exclusively(() -> {
      noteJpaTransaction();
      boolean isUnderLock = isUnderLock();
      if (sql.needsContext()) {
        coverage.checkContext(open);
      }
      if (!isUnderLock) {
        return executeWithoutLock(sql, action);
      } else if (sql.beginsOrEnds() || isBegunBySql) {
        throw new SQLNonTransientException(
            "lockd cannot fence a transaction that SQL text begins or ends: use"
                + " setAutoCommit(false), commit() and rollback(), or "
                + SqlErrors.USE_A_LOGIN,
            SqlErrors.INVALID_STATE);
      } else if (sql.isOnly(SqlText.Kind.SETTINGS)) {
        // SET TRANSACTION must precede every query, including the one that presents tickets.
        return action.run();
      } else if (sql.continuesAfterEnd() && dialect() == Dialect.POSTGRESQL) {
        throw Coverage.Gap.AFTER_END.refusal();
      } else if (sql.isOnly(SqlText.Kind.ROLLBACK_TO)) {
        return rollback(sql.parts.getFirst().savepoint(), action);
      }
      return connection.getAutoCommit()
          ? autoCommit.execute(statement, sql, action)
          : executeInTransaction(sql, action);
    });
  }

  /** Runs a prepared statement's batch, or a batch of these texts. */
  Object executeBatch(
      Statement statement, SqlText prepared, List<String> texts, boolean isLarge, Action action)
      throws SQLException {
    return exclusively(() -> {
      SqlText sql = prepared;
      if (!isUnderLock()) {
        return execute(statement, sql, action);
      }
      MySqlBatches batches = new MySqlBatches(this, connection);
      Dialect server = dialect();
      List<SqlText> each = texts.stream().map(it -> new SqlText(it, server)).toList();
      sql = each.stream().filter(SqlText::beginsOrEnds).findFirst().orElse(sql);
      if (sql.beginsOrEnds()) {
        return execute(statement, sql, action);
      } else if (server != Dialect.MYSQL) {
        return execute(statement, texts.isEmpty() ? sql : SqlText.ofBatch(texts), action);
      } else if (each.stream().anyMatch(SqlText::mayEndTickets)) {
        long[] counts = batches.executeOneByOne(statement, texts);
        return isLarge ? counts : Arrays.stream(counts).mapToInt(it -> (int) it).toArray();
      }
      return execute(
          statement,
          sql,
          sql.mayEndTickets() ? action : () -> batches.watch(action, autoCommit.isOpen()));
    });
  }

  /** Keeps the caller's locks for a batch, which MyBatis for example sends only at the commit. */
  void addedToBatch() throws SQLException {
    exclusively(() -> {
      ThreadLocks caller = client.threadLocks();
      for (Binding binding : coverage.bindings()) {
        if (!connection.getAutoCommit()) {
          open.keep(binding, caller);
        }
      }
      return null;
    });
  }

  Object commit() throws SQLException {
    return exclusively(() -> {
      seesBoundaries = true;
      try {
        if (mayHaveUnseenWrites()) {
          // The driver's object may have written. Tickets also fence the statements before
          // them.
          presentIfInTransaction(SqlText.UNSEEN, () -> null);
        }
        open.beginCommit(coverage.bindings());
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
        discard();
      } catch (RuntimeException | Error e) {
        open.mayHaveCommitted();
        throw e;
      }
      open.record(Outcome.COMMITTED);
      forget();
      return null;
    });
  }

  Object rollback(Action action) throws SQLException {
    return exclusively(() -> {
      seesBoundaries = true;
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
    return exclusively(() -> {
      Object savepoint = presentIfInTransaction(SqlText.SAVEPOINT, action);
      open.setSavepoint(savepoint);
      return savepoint;
    });
  }

  Object rollback(Object savepoint, Action action) throws SQLException {
    return exclusively(() -> {
      try {
        Object result = watch(action);
        open.rolledBackTo(savepoint);
        return result;
      } catch (RuntimeException | Error e) {
        // The tickets may have ended. Presenting them again does no harm.
        open.rolledBackTo(savepoint);
        throw e;
      }
    });
  }

  Object setAutoCommit(boolean isOn) throws SQLException {
    return exclusively(() -> {
      // JDBC commits the open transaction when autocommit is switched on.
      if (isOn && (open.isFenced() || mayHaveUnseenWrites())) {
        commit();
      }
      seesBoundaries |= connection.getAutoCommit();
      connection.setAutoCommit(isOn);
      if (isOn) {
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

  /** Presents tickets before a use of a large object, which pgjdbc refuses in auto-commit. */
  Object useLargeObject(SqlText use, Action action) throws SQLException {
    return exclusively(() -> {
      coverage.checkContext(open);
      return presentIfInTransaction(use, action);
    });
  }

  /** Is {@link #lookUp} for a call in which only the drivers of this database make a query. */
  Object lookUpIn(Dialect wanted, Action action) throws SQLException {
    return isUnderLock() && dialect() == wanted ? lookUp(action) : watch(action);
  }

  /** Presents tickets before the caller gets an object of the driver, as it needs for COPY. */
  Object unwrap(Action action, boolean canSend) throws SQLException {
    return exclusively(() -> {
      if (canSend) {
        coverage.checkContext(open);
      }
      if (canSend && isUnderLock() && connection.getAutoCommit()) {
        throw Coverage.Gap.UNWRAPPED.refusal();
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
      noteFailure(e);
      throw e;
    }
  }

  /** Notes the error of a call that sends no statement. */
  void noteFailure(SQLException error) {
    mutex.lock();
    try {
      open.failed(error);
    } finally {
      mutex.unlock();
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
    return exclusively(() -> {
      try (connection) {
        try {
          return open.isFenced() ? endUnfinished() : null;
        } finally {
          retireIfNecessary();
        }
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

  /**
   * Ends the fenced transaction of a connection that is being closed. A manager below the wrapper
   * may still commit, and would not notice a rollback.
   */
  private Object endUnfinished() throws SQLException {
    boolean mayLoseWork = !seesBoundaries || open.mayHaveWritten();
    boolean isExpected = isDiscarded || open.hasLostLock();
    if (mayLoseWork && !isExpected && !client.hasLoggedUnfinished.getAndSet(true)) {
      Engine.LOG.log(System.Logger.Level.WARNING, CLOSED_UNFINISHED);
    }
    if (mayLoseWork) {
      discard();
    }
    return isDiscarded ? null : rollbackFenced();
  }

  Object abort(Action action) throws SQLException {
    // Abort without taking the mutex, because the purpose is to stop a running statement.
    action.run();
    return exclusively(() -> {
      forget();
      return null;
    });
  }

  private boolean isUnderLock() {
    if (open.isFenced()) {
      return true;
    }
    ThreadLocks thread = client.threadLocks();
    return !coverage.bindings().isEmpty() || !thread.unflushed.isEmpty();
  }

  private boolean mayHaveUnseenWrites() throws SQLException {
    return isUnwrapped && !open.isFenced() && isUnderLock() && !connection.getAutoCommit();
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
    } else if (!sql.isOnly(SqlText.Kind.SETTINGS)) {
      open.ran(sql, true);
    }
    return result;
  }

  private Object executeInTransaction(SqlText sql, Action action) throws SQLException {
    if (!seesBoundaries && !open.isFenced() && Managers.manage(coverage.pool)) {
      throw Coverage.Gap.MANAGED.refusal();
    }
    ThreadLocks caller = client.threadLocks();
    caller.unflushed.forEach(hold -> open.keep(hold, caller));
    return fenced(sql, action);
  }

  /** Checks the locks, presents the tickets that the transaction lacks, and runs the action. */
  Object fenced(SqlText sql, Action action) throws SQLException {
    List<Binding> bindings = coverage.bindings();
    if (bindings.isEmpty()) {
      // Another thread may have closed the caller's guard since the first check.
      coverage.checkContext(open);
    }
    open.join(client.threadLocks(), bindings);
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
    } catch (RuntimeException | Error e) {
      if (isSent && sql.kind == SqlText.Kind.DDL && dialect() == Dialect.MYSQL) {
        open.mayHaveCommitted();
      }
      if (isSent) {
        open.ran(sql, false);
      }
      open.interrupted(e);
      throw e;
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
    discard();
    forget();
    return Outcome.UNKNOWN.attachTo(error);
  }

  /** Rolls back after a failure, and returns that failure. */
  SQLException rolledBack(SQLException failure) {
    try {
      rollbackFenced();
    } catch (SQLException e) {
      failure.addSuppressed(e);
    }
    return failure;
  }

  Object rollbackFenced() throws SQLException {
    try {
      open.endTickets("ROLLBACK");
      connection.rollback();
      return null;
    } catch (SQLException e) {
      if (open.mayHaveTickets() || open.wasRefused() || autoCommit.isOpen()) {
        discard();
      }
      // The fence ends a stale writer's session, and so its transaction. Reporting the ended
      // session here would make frameworks replace the fence's refusal by that error.
      if (isDiscarded && (open.hasLostLock() || open.wasRefused())) {
        return null;
      }
      throw e;
    } catch (RuntimeException | Error e) {
      // The transaction may still be open, with its tickets.
      discard();
      throw e;
    } finally {
      forget();
    }
  }

  /** Closes the physical connection, so that the pool cannot lend it out with tickets on it. */
  void discard() {
    try {
      connection.abort(Runnable::run);
      isDiscarded = true;
    } catch (SQLException e) {
      Engine.LOG.log(System.Logger.Level.DEBUG, "cannot discard a connection", e);
    }
  }

  /**
   * Ends the session after a loss, as a crash would: its cleanup was refused too, so it may still
   * have advisory locks that the next holder needs.
   */
  private void retireIfNecessary() {
    // After the first close, the pool may have lent the session to another caller.
    if (isReturned) {
      return;
    }
    isReturned = true;
    if (hasSeenLoss && !isDiscarded) {
      discard();
    }
    try {
      if (isDiscarded) {
        Dialect.send(connection, "SELECT 1");
      }
    } catch (SQLException _) {
      // HikariCP evicts a connection only for an error that it has seen.
    }
  }

  private void forget() {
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
