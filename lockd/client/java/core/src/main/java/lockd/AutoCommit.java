package lockd;

import java.sql.BatchUpdateException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import lockd.Transactions.Action;

/**
 * Runs each auto-commit statement under a lock in a transaction of its own, which can carry
 * tickets. No exception leaves that transaction open, or auto-commit switched off.
 */
final class AutoCommit {
  /** PostgreSQL's state for a statement that cannot run in a transaction, such as VACUUM. */
  private static final String NEEDS_AUTO_COMMIT = "25001";

  /** PostgreSQL's state for a COMMIT or ROLLBACK in a procedure that runs in a transaction. */
  private static final String ENDS_TRANSACTION = "2D000";

  /** PostgreSQL's states for a prepared statement that DDL has outdated, or that is gone. */
  private static final Set<String> NEEDS_PREPARING = Set.of("0A000", "26000");

  private final Transactions transactions;
  private final Connection connection;
  private boolean isOpen;

  AutoCommit(Transactions transactions, Connection connection) {
    this.transactions = transactions;
    this.connection = connection;
  }

  /** Returns whether the connection's open transaction is lockd's own. */
  boolean isOpen() {
    return isOpen;
  }

  /** Runs a statement. {@code statement} is null for a write through a result set. */
  Object execute(Statement statement, SqlText sql, Action action) throws SQLException {
    int fetchSize = statement == null ? 0 : statement.getFetchSize();
    Dialect dialect = transactions.dialect();
    if (dialect == Dialect.MYSQL && isStreamedRead(sql, fetchSize)) {
      // A streamed result blocks the connection, so no COMMIT could follow it.
      throw Coverage.Gap.STREAMED.refusal();
    }
    try {
      return executeAlone(statement, fetchSize, sql, action);
    } catch (SQLException e) {
      if (dialect == Dialect.POSTGRESQL && SqlErrors.state(e).equals(ENDS_TRANSACTION)) {
        throw SqlErrors.endsTransaction(e);
      } else if (dialect != Dialect.POSTGRESQL || e instanceof BatchUpdateException) {
        throw e;
      } else if (NEEDS_PREPARING.contains(SqlErrors.state(e)) && !sql.mayHideCommit(dialect)) {
        // pgjdbc makes this retry itself, but only outside a transaction.
        return executeAlone(statement, fetchSize, sql, action);
      } else if (SqlErrors.state(e).equals(NEEDS_AUTO_COMMIT)) {
        SQLException refusal = Coverage.Gap.OUTSIDE_TRANSACTION.refusal();
        refusal.initCause(e);
        throw refusal;
      }
      throw e;
    }
  }

  /** MySQL's driver streams only with a negative fetch size. A query that may write is buffered. */
  private boolean isStreamedRead(SqlText sql, int fetchSize) throws SQLException {
    return fetchSize != 0
        && sql.kind == SqlText.Kind.QUERY
        && !sql.mayWrite()
        && (fetchSize < 0 || Dialect.hasMariaDbDriver(connection));
  }

  private Object executeAlone(Statement statement, int fetchSize, SqlText sql, Action action)
      throws SQLException {
    try {
      isOpen = true;
      connection.setAutoCommit(false);
      // In a transaction, a fetch size makes pgjdbc read through a cursor, which the commit closes.
      if (fetchSize != 0) {
        statement.setFetchSize(0);
      }
      Object result;
      try {
        result = transactions.fenced(sql, action);
      } catch (SQLException e) {
        if (e instanceof BatchUpdateException batch && keepsPartOf(batch)) {
          transactions.commit();
          throw Outcome.COMMITTED.attachTo(batch);
        }
        throw transactions.rolledBack(SqlErrors.withoutRows(e));
      }
      transactions.commit();
      return result;
    } finally {
      end(statement, fetchSize);
    }
  }

  /** In auto-commit mode, MariaDB and MySQL store the statements of a batch that succeed. */
  private boolean keepsPartOf(BatchUpdateException batch) throws SQLException {
    return !transactions.current().wasRolledBack()
        && SqlErrors.reportsRows(batch)
        && transactions.dialect() == Dialect.MYSQL;
  }

  /** Restores the connection, or else discards it: its later statements would never commit. */
  private void end(Statement statement, int fetchSize) {
    boolean isRestored = false;
    try {
      isRestored = restore(statement, fetchSize);
    } catch (RuntimeException | Error e) {
      // Try once more, because the error may be transient, such as a heap that was briefly full.
      isRestored = restore(statement, fetchSize);
      throw e;
    } finally {
      isOpen = false;
      if (!isRestored) {
        transactions.discard();
      }
    }
  }

  private boolean restore(Statement statement, int fetchSize) {
    try {
      if (transactions.current().isFenced()) {
        transactions.rollbackFenced();
      }
      connection.setAutoCommit(true);
      if (fetchSize != 0) {
        statement.setFetchSize(fetchSize);
      }
      return true;
    } catch (SQLException _) {
      // The statement's own outcome matters more than this error.
      return false;
    }
  }
}
