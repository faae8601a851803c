package lockd;

import static java.sql.Statement.EXECUTE_FAILED;
import static lockd.Database.MARIADB;
import static lockd.Database.append;
import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.BatchUpdateException;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.Future;
import javax.sql.DataSource;
import org.flywaydb.core.Flyway;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.ValueSource;

/** Tests implicit commits, batches and streamed results with MariaDB's and MySQL's drivers. */
@SuppressWarnings("try")
@ParameterizedClass
@ValueSource(strings = {"mariadb", "mysql"})
class MySqlDriversTest {
  private final Lockd client = Cell.shared().connect();
  private final int order = Database.newOrder();
  private final long base = Interpreter.newRange();
  private final LockRequest lock = client.allOf("orders/" + order, "contract/" + order);
  private final HikariDataSource pool = MARIADB.pool(3);
  private final FencedDataSource fenced = client.fence(pool);
  private final String driver;

  MySqlDriversTest(String driver) throws Exception {
    this.driver = driver;
    String url = MARIADB.url().replace("mariadb", driver);
    if (driver.equals("mysql")) {
      // MySQL's driver has other values for sslMode, and its default verifies no certificate.
      url = url.replace("&sslMode=disable", "");
      // MariaDB Connector/J 2 would accept this URL too.
      pool.setDriverClassName("com.mysql.cj.jdbc.Driver");
    }
    pool.setJdbcUrl(url);
  }

  @AfterEach
  void close() throws IOException {
    fenced.close();
    client.close();
  }

  @Test
  void flywayFillsATableAfterItsDdl() throws Exception {
    Path scripts = Programs.directory();
    String script = "-- A comment.\ncreate table added_" + order + " (id int);\n" + insert(1) + ";";
    Files.writeString(scripts.resolve("V2__add.sql"), script);
    try (Guard guard = lock.acquire()) {
      Flyway.configure()
          .dataSource(fenced)
          .table("history_" + order)
          .baselineOnMigrate(true)
          .locations("filesystem:" + scripts)
          .load()
          .migrate();
    }
    assertEquals(List.of(1L), MARIADB.ledger(order));
  }

  @Test
  void lossAfterAnImplicitCommitIsCommitted() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      append(db, order, 1);
      send(db, "create table added_" + order + " (id int)");
      append(db, order, 2);
      client.simulateLoss(guard.name());
      assertEquals(Outcome.COMMITTED, Outcome.of(assertThrows(SQLException.class, db::commit)));
    }
    assertEquals(List.of(1L), MARIADB.ledger(order));
  }

  @Test
  void procedureMayComeFirstAndItsCommitIsNotReportedAsRolledBack() throws Exception {
    try (Connection admin = MARIADB.administrator()) {
      send(
          admin,
          "create definer = app procedure p%d(a int) begin %s; commit; end"
              .formatted(order, insert(1)));
    }
    Guard guard = lock.acquire();
    try (Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      CallableStatement call = db.prepareCall("{call p" + order + "(?)}");
      call.setInt("a", 1);
      call.execute();
    }
    client.simulateLoss(guard.name());
    assertEquals(Outcome.UNKNOWN, assertThrows(LockLostException.class, guard::close).outcome());
    assertEquals(List.of(1L), MARIADB.ledger(order));
  }

  @Test
  void autoCommitStatementKeepsItsWarnings() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Statement statement = db.createStatement()) {
      assertEquals(
          1,
          statement.executeUpdate(
              "insert ignore into unguarded (id) values (%1$d), (%1$d)".formatted(base)));
      assertEquals(1062, statement.getWarnings().getErrorCode());
      statement.execute("select 1");
      assertEquals(null, statement.getWarnings());
    }
  }

  @Test
  void ticketIsAParameterAlsoWithServerSideStatementsAndReadOnly() throws Exception {
    pool.setJdbcUrl(pool.getJdbcUrl() + "&useServerPrepStmts=true");
    Tracer tracer = new Tracer();
    try (Guard guard = lock.acquire();
        Connection db = client.fence(tracer.wrap(DataSource.class, pool)).getConnection()) {
      append(db, order, 1);
      db.setReadOnly(true);
      assertEquals(List.of(1L), numbers(db, "select 1"));
      assertFalse(tracer.texts.toString().contains(guard.tickets()));
    }
  }

  @Test
  void batchMayMixDdlAndWrites() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Statement statement = db.createStatement()) {
      statement.addBatch(insert(1));
      statement.addBatch("create table added_" + order + " (id int)");
      statement.addBatch(insert(2));
      assertArrayEquals(new int[] {1, 0, 1}, statement.executeBatch());
    }
    assertEquals(List.of(1L, 2L), MARIADB.ledger(order));
  }

  @Test
  void failedAutoCommitBatchHasTheSameCountsAndRowsAsWithoutLockd() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Connection plain = pool.getConnection()) {
      assertArrayEquals(failBatch(plain, "unguarded"), failBatch(db, "contract"));
      assertEquals(rows(plain, "unguarded"), rows(plain, "contract"));
    }
  }

  @Test
  void autoCommitBatchReportsNoRowsThatADeadlockHasRolledBack() throws Exception {
    String insert = "insert into unguarded values (%d, 0)";
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Connection rival = MARIADB.administrator();
        Connection watcher = MARIADB.administrator();
        Statement batch = db.createStatement()) {
      rival.setAutoCommit(false);
      // The larger transaction survives the deadlock.
      for (int row = 10; row < 40; row++) {
        send(rival, insert.formatted(base + row));
      }
      // The duplicate is the batch's first error, and can hide the deadlock.
      for (int row : new int[] {1, 1, 10, 2}) {
        batch.addBatch(insert.formatted(base + row));
      }
      Future<?> closesCycle =
          Programs.spawn(() -> {
            String running = "select 1 from information_schema.processlist where info = '%s'";
            String blocked = running.formatted(insert.formatted(base + 10));
            Programs.until(() -> !numbers(watcher, blocked).isEmpty());
            send(rival, insert.formatted(base + 1));
            rival.rollback();
            return null;
          });
      var error = assertThrows(BatchUpdateException.class, batch::executeBatch);
      closesCycle.get();
      assertTrue(Arrays.stream(error.getUpdateCounts()).allMatch(it -> it == EXECUTE_FAILED));
      assertEquals(List.of(), rows(db, "unguarded"));
    }
  }

  @Test
  void streamedReadUnderALockNeedsATransaction() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      var error = assertThrows(SQLException.class, () -> assertStreams(db));
      assertEquals("55000", error.getSQLState());
      assertTrue(error.getMessage().contains("Guard.login"), error.getMessage());
      client.withoutLocks(() -> assertStreams(db));
      db.setAutoCommit(false);
      assertStreams(db);
    }
  }

  @Test
  void positiveFetchSizeIsRefusedOnlyIfTheDriverWouldStream() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Statement query = db.createStatement()) {
      query.setFetchSize(10);
      if (driver.equals("mysql")) {
        assertTrue(query.executeQuery("select 1").next());
        assertEquals(1, guard.fencedTransactions());
      } else {
        assertThrows(SQLException.class, () -> query.executeQuery("select 1"));
      }
    }
  }

  @Test
  void closingAConnectionWithAnOpenStreamReleasesTheLock() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      append(db, order, 1);
      Statement query = db.createStatement();
      query.setFetchSize(driver.equals("mysql") ? Integer.MIN_VALUE : 1);
      assertTrue(query.executeQuery("select seq from seq_1_to_100").next());
    }
    lock.tryAcquire().orElseThrow().close();
    assertEquals(List.of(), MARIADB.ledger(order));
  }

  @Test
  void poolDoesNotLendAConnectionThatWasDiscardedAfterALoss() throws Exception {
    pool.setMaximumPoolSize(1);
    Guard guard = lock.acquire();
    try (Connection db = fenced.getConnection()) {
      client.simulateLoss(guard.name());
      assertThrows(SQLException.class, () -> append(db, order, 1));
    }
    try (Connection next = pool.getConnection()) {
      assertEquals(List.of(1L), numbers(next, "select 1"));
    }
  }

  private void assertStreams(Connection db) throws SQLException {
    try (Statement query = db.createStatement()) {
      query.setFetchSize(driver.equals("mysql") ? Integer.MIN_VALUE : 1);
      // Only a streamed result delivers rows before the error in its last row.
      ResultSet rows =
          query.executeQuery(
              "select seq, (select 1 from seq_1_to_2 b where b.seq + 97 < a.seq) from seq_1_to_100"
                  + " a");
      assertTrue(rows.next() && rows.next());
      assertThrows(
          SQLException.class,
          () -> {
            while (rows.next()) {}
          });
    }
  }

  private int[] failBatch(Connection db, String table) throws SQLException {
    try (PreparedStatement insert =
        db.prepareStatement("insert into " + table + " (id) values (?)")) {
      for (int row : new int[] {1, 2, 2, 3}) {
        insert.setLong(1, base + row);
        insert.addBatch();
      }
      return assertThrows(BatchUpdateException.class, insert::executeBatch).getUpdateCounts();
    }
  }

  private List<Long> rows(Connection db, String table) throws SQLException {
    String sql = "select id from %s where id between %d and %d order by id";
    return numbers(db, sql.formatted(table, base, base + 99));
  }

  private String insert(long token) {
    return "insert into writes (id, token) values (" + order + ", " + token + ")";
  }
}
