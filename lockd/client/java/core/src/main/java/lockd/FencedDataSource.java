package lockd;

import java.io.Closeable;
import java.io.IOException;
import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.List;
import java.util.logging.Logger;
import javax.sql.DataSource;

/**
 * A data source whose transactions present the tickets of their thread's locks, and no others.
 *
 * <ul>
 *   <li>Before each statement, it checks the locks and presents any tickets that the transaction
 *       lacks. In auto-commit mode, it runs the statement in a transaction of its own.
 *   <li>The tickets end with the transaction, so the pool gets the connection back without them.
 *   <li>Closing a guard does not release its lock until the transactions that have run under it
 *       end.
 *   <li>Once the client knows that a lock is lost, or a newer holder has presented its ticket,
 *       statements and the commit fail with {@link FenceRefusal#STALE}. Until then, a commit in
 *       flight can succeed although the lock is lost.
 *   <li>A commit that returns has stored the work. {@link Outcome#of} tells the effect of an error.
 * </ul>
 *
 * <p>A statement, even a read, runs only in a lock's block or in {@link
 * Lockd#withoutLocks(Lockd.Work)}. Any other fails with SQLSTATE 55000 and the word {@code NoLock},
 * and the client logs the first such refusal. A transaction that a lock has joined stays usable.
 * Commits, rollbacks, {@code isValid}, a bare {@code SELECT 1} and the driver's metadata need no
 * block.
 *
 * <p>Work in {@code withoutLocks} presents nothing, and needs no cell. Its writes are not fenced,
 * and only a guard rule refuses them. The same holds for a thread that has only shared locks.
 *
 * <p>The data source refuses a holder's work that it cannot fence, also with 55000. That includes
 * the statements that PostgreSQL cannot run in a transaction, such as {@code VACUUM}, and streamed
 * reads of MariaDB and MySQL in auto-commit mode. Use a {@linkplain Guard#login login} for them.
 *
 * <p>Under a lock, a connection differs from the driver's in these ways:
 *
 * <ul>
 *   <li>Closing it in a fenced transaction ends the physical connection, unless that transaction
 *       began through this wrapper and has only read. So commit or roll back first.
 *   <li>After an auto-commit statement, {@code ROW_COUNT()} describes the commit, so use the update
 *       count.
 *   <li>After {@code setReadOnly(true)}, a write fails with 25006, although pgjdbc by default
 *       ignores that setting in auto-commit mode.
 *   <li>In PostgreSQL, send {@code SET TRANSACTION ISOLATION LEVEL} by itself, and before other
 *       settings. Otherwise it fails with 25001.
 *   <li>To {@code unwrap} a driver's class, as for {@code COPY}, open a transaction first. In
 *       MariaDB and MySQL, roll back after an error of the unwrapped object.
 *   <li>You cannot cast pgjdbc's {@code Blob} and {@code Clob} to the driver's classes.
 *   <li>Tickets are statement parameters, which OpenTelemetry and Sentry omit by default. Keep them
 *       out of other logs of statements.
 * </ul>
 */
public final class FencedDataSource implements DataSource, Closeable {
  private final Lockd client;
  private final DataSource pool;
  private final Coverage coverage;

  FencedDataSource(Lockd client, DataSource pool, boolean hasGateway, boolean isStrict) {
    this.coverage = new Coverage(client, pool, hasGateway, isStrict);
    this.client = client;
    this.pool = pool;
  }

  /** Is {@code strict(true)}, which is the default. */
  public FencedDataSource strict() {
    return strict(true);
  }

  /**
   * Returns a data source on the same pool. If it is not strict, it treats all work as if it were
   * in {@link Lockd#withoutLocks(Lockd.Work)}, so <b>a thread that lacks its lock writes unfenced,
   * without an error</b>. That is for a program whose entry points cannot be listed, or whose pool
   * logs in with a lock.
   */
  public FencedDataSource strict(boolean isStrict) {
    return isStrict == coverage.isStrict
        ? this
        : new FencedDataSource(client, pool, coverage.hasGateway, isStrict);
  }

  /**
   * Returns a data source for tests on a database without a gateway. It refuses work without a lock
   * or after a loss, and counts {@link Guard#fencedTransactions}, but sends no tickets, and so
   * cannot stop a paused holder.
   */
  public FencedDataSource forTestsWithoutGateway() {
    return new FencedDataSource(client, pool, false, coverage.isStrict);
  }

  @Override
  public Connection getConnection() throws SQLException {
    return borrow(pool::getConnection);
  }

  @Override
  public Connection getConnection(String user, String password) throws SQLException {
    return borrow(() -> pool.getConnection(user, password));
  }

  /** Closes the wrapped pool if it is {@link Closeable}, as HikariCP's is. */
  @Override
  public void close() throws IOException {
    if (pool instanceof Closeable closeable) {
      closeable.close();
    }
  }

  @Override
  public <T> T unwrap(Class<T> type) throws SQLException {
    return type.isInstance(this) ? type.cast(this) : pool.unwrap(type);
  }

  @Override
  public boolean isWrapperFor(Class<?> type) throws SQLException {
    return type.isInstance(this) || pool.isWrapperFor(type);
  }

  @Override
  public PrintWriter getLogWriter() throws SQLException {
    return pool.getLogWriter();
  }

  @Override
  public void setLogWriter(PrintWriter writer) throws SQLException {
    pool.setLogWriter(writer);
  }

  @Override
  public int getLoginTimeout() throws SQLException {
    return pool.getLoginTimeout();
  }

  @Override
  public void setLoginTimeout(int seconds) throws SQLException {
    pool.setLoginTimeout(seconds);
  }

  @Override
  public Logger getParentLogger() throws SQLFeatureNotSupportedException {
    return pool.getParentLogger();
  }

  private Connection borrow(Transactions.Action connect) throws SQLException {
    try {
      return JdbcProxy.wrap(coverage, (Connection) connect.run());
    } catch (SQLException e) {
      throw coverage.withOutcome(e, List.of());
    }
  }
}
