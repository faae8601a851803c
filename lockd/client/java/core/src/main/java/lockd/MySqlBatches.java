package lockd;

import java.sql.BatchUpdateException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.List;

/** Runs batches in MariaDB and MySQL, where a transaction can end in the middle of one. */
record MySqlBatches(Transactions transactions, Connection connection) {
  /** A driver reports one error for a batch, which can hide a deadlock. A savepoint shows it. */
  Object watch(Transactions.Action batch, boolean isAlone) throws SQLException {
    Dialect.send(connection, "SAVEPOINT lockd_batch");
    try {
      return batch.run();
    } catch (BatchUpdateException e) {
      try {
        Dialect.send(connection, "RELEASE SAVEPOINT lockd_batch");
      } catch (SQLException _) {
        transactions.current().rolledBackAt(e);
        throw SqlErrors.withoutRows(e);
      }
      // A refusal rolls back the whole transaction of an auto-commit batch.
      throw isAlone && FenceRefusal.of(e).isPresent() ? SqlErrors.withoutRows(e) : e;
    }
  }

  /** Runs a batch in which a statement may commit, so that the next one gets tickets again. */
  long[] executeOneByOne(Statement statement, List<String> texts) throws SQLException {
    statement.clearBatch();
    long[] counts = new long[texts.size()];
    Arrays.fill(counts, Statement.EXECUTE_FAILED);
    SQLException failure = null;
    int firstUncommitted = 0;
    for (int i = 0; i < counts.length && !transactions.current().wasRolledBack(); i++) {
      String text = texts.get(i);
      SqlText sql = new SqlText(text, Dialect.MYSQL);
      try {
        counts[i] =
            (Long) transactions.execute(statement, sql, () -> statement.executeLargeUpdate(text));
        firstUncommitted = sql.kind == SqlText.Kind.DDL ? i + 1 : firstUncommitted;
      } catch (SQLException e) {
        failure = failure == null ? e : failure;
      }
    }
    if (transactions.current().wasRolledBack()) {
      Arrays.fill(counts, firstUncommitted, counts.length, Statement.EXECUTE_FAILED);
      failure = failure == null ? transactions.current().rollbackError() : failure;
    }
    if (failure == null) {
      return counts;
    }
    var batch =
        new BatchUpdateException(
            failure.getMessage(), failure.getSQLState(), failure.getErrorCode(), counts, failure);
    boolean hasCommitted = firstUncommitted > 0 || connection.getAutoCommit();
    throw hasCommitted && SqlErrors.reportsRows(batch)
        ? Outcome.COMMITTED.andReportedBy(failure).attachTo(batch)
        : batch;
  }
}
