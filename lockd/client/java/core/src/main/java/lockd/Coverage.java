package lockd;

import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * Knows whether a data source's gateways fence whole transactions, and names the work that tickets
 * cannot cover.
 */
final class Coverage {
  /** The reasons why work cannot be fenced. */
  enum Gap {
    OLD_GATEWAY(
        "the gateway or its fence is too old to fence whole transactions: upgrade the gateway, and"
            + " run `gateway install`"),
    OLD_DRIVER(
        "the JDBC driver is older than lockd supports: use at least pgjdbc 42.2, MariaDB"
            + " Connector/J 2.7 or MySQL Connector/J 8.0"),
    UNWRAPPED(
        "an unwrapped object of the driver has no tickets in auto-commit mode: call"
            + " setAutoCommit(false) first, or unwrap in Lockd.withoutLocks"),
    AFTER_END(
        "a statement that follows COMMIT or ROLLBACK in the same text has no tickets: send it"
            + " separately, or "
            + SqlErrors.USE_A_LOGIN),
    OUTSIDE_TRANSACTION(
        "this text cannot run in the transaction that has the tickets: send its statements"
            + " separately after setAutoCommit(false), or "
            + SqlErrors.USE_A_LOGIN),
    AFTER_SNAPSHOT(
        "a lock has no ticket here, as it was taken after the transaction's first read: take it"
            + " first, or use READ COMMITTED"),
    TOO_MANY(
        "a lock has no ticket here, as the transaction has all the tickets that a gateway accepts:"
            + " commit more often");

    final String text;

    Gap(String text) {
      this.text = text;
    }

    SQLException refusal() {
      return new SQLNonTransientException(text, SqlErrors.CANNOT_FENCE);
    }
  }

  /** The most tickets that a gateway accepts at a time. */
  static final int TICKETS_MAX = 64;

  /** The most tickets of one transaction, replaced ones included, that a gateway remembers. */
  static final int TRANSACTION_TICKETS_MAX = 256;

  private static final Map<String, int[]> OLDEST_DRIVERS =
      Map.of(
          "PostgreSQL JDBC Driver",
          new int[] {42, 2},
          "PostgreSQL Native Driver",
          new int[] {42, 2},
          "MariaDB Connector/J",
          new int[] {2, 7},
          "MySQL Connector Java",
          new int[] {8, 0});

  final Lockd client;

  /** False for the data source of {@link FencedDataSource#forTestsWithoutGateway}. */
  final boolean hasGateway;

  /** The physical connections that are known to fence whole transactions. */
  private final Set<Connection> checked =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  Coverage(Lockd client, boolean hasGateway) {
    this.client = client;
    this.hasGateway = hasGateway;
  }

  /** Returns the bindings that the calling thread's statements depend on. */
  List<Binding> bindings() {
    List<Binding> bindings = client.threadLocks().active();
    bindings.removeIf(binding -> binding.hold().countTickets() == 0);
    return bindings;
  }

  /** Checks the driver and the gateway after a presentation. */
  void check(Connection connection, Dialect dialect) throws SQLException {
    if (!hasGateway) {
      return;
    }
    Connection physical = physical(connection);
    if (!checked.contains(physical)) {
      checkDriver(connection.getMetaData());
      if (!dialect.fencesWholeTransactions(connection)) {
        throw Gap.OLD_GATEWAY.refusal();
      }
      checked.add(physical);
    }
  }

  private static void checkDriver(DatabaseMetaData driver) throws SQLException {
    int[] version = {driver.getDriverMajorVersion(), driver.getDriverMinorVersion()};
    if (Arrays.compare(version, OLDEST_DRIVERS.getOrDefault(driver.getDriverName(), version)) < 0) {
      throw Gap.OLD_DRIVER.refusal();
    }
  }

  /** A pool that hides its connections is asked once for each loan. */
  private static Connection physical(Connection connection) {
    try {
      Connection inner = connection.unwrap(Connection.class);
      // HikariCP replaces a broken connection by an object that even refuses hashCode.
      return inner == null || inner.isClosed() ? connection : inner;
    } catch (SQLException | UnsupportedOperationException e) {
      return connection;
    }
  }
}
