package lockd;

import static java.lang.System.Logger.Level.WARNING;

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
import java.util.concurrent.ConcurrentHashMap;

/**
 * Knows whether a data source's gateways fence whole transactions, and decides about work that
 * tickets cannot cover. Programs up to 0.3.0 rely on guard rules for such work, so only a strict
 * data source refuses it.
 */
final class Coverage {
  /** The kinds of data sources. */
  enum Mode {
    WARNS,
    STRICT,
    WITHOUT_GATEWAY
  }

  /** The reasons why work may not be fenced. */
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
  }

  private static final int TICKETS_MAX = 64;

  /** The most tickets of one transaction, replaced ones included, that a gateway remembers. */
  static final int TRANSACTION_TICKETS_MAX = 256;

  /** The limit of gateways up to 0.3.0. */
  static final int OLD_TICKETS_MAX = 16;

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
  final Mode mode;

  /** For each physical connection that was asked, whether it fences whole transactions. */
  private final Map<Connection, Boolean> answers = Collections.synchronizedMap(new WeakHashMap<>());

  private final Set<Gap> warned = ConcurrentHashMap.newKeySet();

  Coverage(Lockd client, Mode mode) {
    this.client = client;
    this.mode = mode;
  }

  boolean isStrict() {
    return mode != Mode.WARNS;
  }

  /** Returns the bindings that the calling thread's statements depend on. */
  List<Binding> bindings() {
    List<Binding> bindings = client.threadLocks().active();
    bindings.removeIf(binding -> isStrict() && binding.hold().countTickets() == 0);
    return bindings;
  }

  /** Returns the limit on tickets that holds before {@link #check}. */
  int expectedTicketsMax() {
    return isStrict() ? TICKETS_MAX : OLD_TICKETS_MAX;
  }

  /** Checks the driver and the gateway after a presentation. Returns the limit on tickets. */
  int check(Connection connection, Dialect dialect) throws SQLException {
    if (mode == Mode.WITHOUT_GATEWAY) {
      return TICKETS_MAX;
    }
    Connection physical = physical(connection);
    Boolean isWhole = answers.get(physical);
    if (isWhole == null) {
      checkDriver(connection.getMetaData());
      isWhole = dialect.fencesWholeTransactions(connection);
      if (!isWhole) {
        report(Gap.OLD_GATEWAY);
      }
      answers.put(physical, isWhole);
    }
    return isWhole ? TICKETS_MAX : OLD_TICKETS_MAX;
  }

  /** Refuses the work if the data source is strict, and otherwise warns. */
  void report(Gap gap) throws SQLException {
    if (isStrict()) {
      throw new SQLNonTransientException(gap.text, SqlErrors.CANNOT_FENCE);
    } else if (warned.add(gap)) {
      Engine.LOG.log(WARNING, "tables without a guard rule may not be fenced, because " + gap.text);
    }
  }

  private void checkDriver(DatabaseMetaData driver) throws SQLException {
    int[] version = {driver.getDriverMajorVersion(), driver.getDriverMinorVersion()};
    if (Arrays.compare(version, OLDEST_DRIVERS.getOrDefault(driver.getDriverName(), version)) < 0) {
      report(Gap.OLD_DRIVER);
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
