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
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * Decides which work a data source accepts: the caller needs a context, the gateway must fence
 * whole transactions, and tickets must cover the work.
 */
final class Coverage {
  /** The reasons why work cannot be fenced. */
  enum Gap {
    OLD_GATEWAY(
        "the gateway or its fence is too old to fence whole transactions: upgrade the gateway, and"
            + " run `gateway install`"),
    OLD_DRIVER(
        "the JDBC driver is older than lockd supports: use at least pgjdbc 42.7.6, MariaDB"
            + " Connector/J 2.7 or MySQL Connector/J 8.4"),
    UNWRAPPED(
        "an unwrapped object of the driver has no tickets in auto-commit mode: call"
            + " setAutoCommit(false) first, or unwrap in Lockd.withoutLocks"),
    AFTER_END(
        "a statement that follows COMMIT or ROLLBACK in the same text has no tickets: send it"
            + " separately, or "
            + SqlErrors.USE_A_LOGIN),
    OUTSIDE_TRANSACTION(
        "this text cannot run in a transaction, which its tickets need. If it has several"
            + " statements, send them separately after setAutoCommit(false). Otherwise "
            + SqlErrors.USE_A_LOGIN),
    MANAGED(
        "a transaction manager, such as Spring's or that of JTA, ends this transaction below the"
            + " wrapper, where lockd cannot fence it: wrap the data source that the manager itself"
            + " uses"),
    STREAMED(
        "a streamed read has no tickets in auto-commit mode: call setAutoCommit(false) first, set"
            + " the fetch size to 0, or "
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

  private static final Pattern PATCH = Pattern.compile("\\d+\\.\\d+\\.(\\d{1,9})");

  /** Before 42.7.6, pgjdbc cannot abort a connection, because Java has no security manager. */
  private static final Map<String, int[]> OLDEST_DRIVERS =
      Map.of(
          "PostgreSQL JDBC Driver",
          new int[] {42, 7, 6},
          "PostgreSQL Native Driver",
          new int[] {42, 7, 6},
          "MariaDB Connector/J",
          new int[] {2, 7},
          "MySQL Connector Java",
          new int[] {8, 0});

  final Lockd client;
  final DataSource pool;

  /** False for the data source of {@link FencedDataSource#forTestsWithoutGateway}. */
  final boolean hasGateway;

  /** Whether work without a lock must be in {@link Lockd#withoutLocks}. */
  final boolean isStrict;

  /** The physical connections that are known to fence whole transactions. */
  private final Set<Connection> checked =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  Coverage(Lockd client, DataSource pool, boolean hasGateway, boolean isStrict) {
    this.client = client;
    this.pool = pool;
    this.hasGateway = hasGateway;
    this.isStrict = isStrict;
  }

  /** Returns the calling thread's bindings that have tickets. */
  List<Binding> bindings() {
    List<Binding> bindings = blocks(client.threadLocks());
    bindings.removeIf(binding -> binding.hold().countTickets() == 0);
    return bindings;
  }

  /** Refuses a statement that has no context, or has outlived a block that it belongs to. */
  void checkContext(Transaction open) throws SQLException {
    ThreadLocks thread = client.threadLocks();
    List<Binding> blocks = blocks(thread);
    for (Binding block : blocks) {
      if (block.hasEnded() && !open.keeps(block.hold())) {
        checkEnded(block);
      }
    }
    boolean hasLock = !blocks.isEmpty() || open.isFenced() || !thread.unflushed.isEmpty();
    if (isStrict && !hasLock && !thread.isMarked()) {
      throw logFirst(SqlErrors.noLock());
    }
  }

  /** Adds the outcome of the work under the caller's locks and under these to an error. */
  SQLException withOutcome(SQLException error, List<Hold> kept) {
    List<Hold> holds =
        Stream.concat(bindings().stream().map(Binding::hold), kept.stream()).toList();
    // Without a lock, the client does not track what the driver has committed.
    return holds.isEmpty() ? error : Outcome.under(holds.stream()).precede(error);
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

  private List<Binding> blocks(ThreadLocks thread) {
    List<Binding> blocks = thread.active();
    blocks.removeIf(block -> !isStrict && block.hasLapsed(false));
    return blocks;
  }

  private void checkEnded(Binding block) throws SQLException {
    if (block.hasOutlivedBlock()) {
      // The block may have ended since the caller has listed it.
      if (!block.hasLapsed(isStrict)) {
        throw logFirst(SqlErrors.blockHasEnded(block.hold().wants));
      }
    } else if (block.hold().countTickets() == 0) {
      // A transaction checks only the locks that have tickets.
      try {
        block.check();
      } catch (LockLostException e) {
        throw SqlErrors.lost(e);
      }
    }
  }

  /** Logs the client's first refusal, because Hibernate and Spring Batch hide it at their start. */
  private SQLException logFirst(SQLException refusal) {
    if (!client.hasLoggedNoLock.getAndSet(true)) {
      String text = refusal.getMessage() + ". Only the first such refusal is logged.";
      Engine.LOG.log(System.Logger.Level.WARNING, text, refusal);
    }
    return refusal;
  }

  private static void checkDriver(DatabaseMetaData driver) throws SQLException {
    Matcher found = PATCH.matcher("" + driver.getDriverVersion());
    int patch = found.find() ? Integer.parseInt(found.group(1)) : 0;
    int[] version = {driver.getDriverMajorVersion(), driver.getDriverMinorVersion(), patch};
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
    } catch (SQLException | UnsupportedOperationException _) {
      return connection;
    }
  }
}
