package lockd;

import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Blob;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.Callable;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;

/** Tests the refusal of work without a lock, where the contract's tables do not reach. */
@SuppressWarnings("try")
@ParameterizedClass
@EnumSource(Database.class)
class NoLockTest {
  private final Lockd client = Cell.shared().connect();
  private final long base = Interpreter.newRange();
  private final String name = "job/" + base;
  private final Database database;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;

  NoLockTest(Database database) throws Exception {
    this.database = database;
    pool = database.pool(1);
    fenced = client.fence(pool);
  }

  @AfterEach
  void close() {
    pool.close();
    client.close();
  }

  @Test
  void threadThatWasNotLentTheLockIsRefusedAndLoggedOnce() throws Exception {
    try (Warnings warnings = new Warnings();
        Guard guard = client.exclusive(name).acquire()) {
      for (int row = 0; row < 2; row++) {
        spawn(() -> assertNoLock(() -> put(fenced, 1))).get();
      }
      client.withoutLocks(() -> spawn(() -> assertNoLock(() -> put(fenced, 2))).get());
      assertEquals(1, warnings.containing("NoLock").size());
    }
    assertEquals(List.of(), rows());
  }

  @Test
  void eachWayToSendAStatementIsRefused() throws Exception {
    try (Connection db = fenced.getConnection();
        Connection bare = database.administrator();
        Statement batch = db.createStatement();
        Statement query =
            db.createStatement(ResultSet.TYPE_SCROLL_INSENSITIVE, ResultSet.CONCUR_UPDATABLE)) {
      batch.addBatch(insert(1));
      assertNoLock(batch::executeBatch);
      assertNoLock(db.prepareStatement(insert(2))::executeUpdate);
      assertNoLock(() -> send(db, "commit; " + insert(3)));
      assertNoLock(() -> db.unwrap(bare.getClass()));
      client.withoutLocks(() -> send(db, insert(4)));
      String select = "select id, n from unguarded where id = " + (base + 4);
      ResultSet row = client.withoutLocks(() -> query.executeQuery(select));
      row.next();
      row.updateInt("n", 1);
      assertNoLock(row::updateRow);
    }
    assertEquals(List.of(4L), rows());
  }

  @Test
  void largeObjectIsRefused() throws Exception {
    assumeTrue(database == Database.POSTGRESQL, "only pgjdbc's large objects call the server");
    try (Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      String create = "select lo_from_bytea(0, 'abc')";
      ResultSet row = client.withoutLocks(() -> db.createStatement().executeQuery(create));
      row.next();
      Blob blob = row.getBlob(1);
      assertNoLock(() -> blob.truncate(1));
      assertNoLock(() -> blob.getBytes(1, 1));
    }
  }

  @Test
  void endsOfTransactionsAndPingsNeedNoLock() throws Exception {
    try (Connection db = fenced.getConnection()) {
      assertTrue(db.isValid(60));
      db.setAutoCommit(false);
      List<Lockd.Task<SQLException>> ends =
          List.of(db::commit, () -> send(db, "commit"), db::rollback, () -> send(db, "rollback"));
      for (int row = 0; row < ends.size(); row++) {
        String insert = insert(row);
        send(db, "set transaction isolation level read committed");
        client.withoutLocks(() -> send(db, insert));
        ends.get(row).run();
      }
    }
    assertEquals(List.of(0L, 1L), rows());
  }

  @Test
  void joinedTransactionStaysUsableUntilItsEnd() throws Exception {
    try (Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      try (Guard guard = client.exclusive(name).acquire()) {
        send(db, insert(1));
      }
      send(db, insert(2));
      db.commit();
      assertNoLock(() -> send(db, insert(3)));
    }
    assertEquals(List.of(1L, 2L), rows());
  }

  @Test
  void tasksCarryTheMarkOnlyWhileTheyRun() throws Exception {
    Callable<?> lent = client.withoutLocks(() -> client.lend(() -> put(fenced, 1)));
    Callable<?> inherited = client.withoutLocks(() -> client.inherit(() -> put(fenced, 2)));
    lent.call();
    inherited.call();
    assertNoLock(() -> put(fenced, 3));
    assertNoLock(client.lend(() -> put(fenced, 4))::call);
    assertEquals(List.of(1L, 2L), rows());
  }

  @Test
  void sharedLockCountsAsABlockUntilItEnds() throws Exception {
    Callable<?> inherited;
    Callable<?> lent;
    try (Guard reader = client.shared(name).acquire()) {
      put(fenced, 1);
      spawn(client.lend(() -> put(fenced, 2))).get();
      inherited = client.inherit(() -> put(fenced, 3));
      lent = client.lend(() -> put(fenced, 4));
    }
    assertTrue(assertNoLock(inherited::call).contains(name + " has ended"));
    assertEquals("FN001", assertThrows(SQLException.class, lent::call).getSQLState());
    assertEquals(List.of(1L, 2L), rows());
  }

  @Test
  void chainOfTasksKeepsOneEndedBlock() throws Exception {
    assertEquals(1, countBindingsAfter(10));
    assertEquals(List.of(1L), rows());
  }

  @Test
  void dataSourceForTestsKeepsItsStrictness() throws Exception {
    pool.setJdbcUrl(database.url(database.direct));
    assertNoLock(() -> put(fenced.forTestsWithoutGateway(), 1));
    assertNoLock(() -> put(fenced.strict(false).forTestsWithoutGateway().strict(), 2));
    put(fenced.strict(false).forTestsWithoutGateway(), 3);
    try (Guard guard = client.exclusive(name).acquire()) {
      put(fenced.forTestsWithoutGateway().strict(false), 4);
    }
    assertEquals(List.of(3L, 4L), rows());
  }

  /** Asserts that the call fails for lack of a lock, and returns the message. */
  static String assertNoLock(Executable call) {
    Exception error = assertThrows(Exception.class, call);
    SQLException refusal =
        (SQLException) (error instanceof SQLException ? error : error.getCause());
    assertEquals("55000", refusal.getSQLState(), refusal.toString());
    String remedies = ".*NoLock.*lend.*withoutLocks.*strict\\(false\\)";
    assertTrue(refusal.getMessage().matches(remedies), refusal.toString());
    assertEquals(Outcome.UNKNOWN, Outcome.of(error));
    return refusal.getMessage();
  }

  /** Runs a chain of tasks, each of which starts the next in a block of its own. */
  private int countBindingsAfter(int tasks) throws Exception {
    if (tasks == 0) {
      assertNoLock(() -> put(fenced, 0));
      put(fenced.strict(false), 1);
      return client.threadLocks().passOn(Binding::inherited).bindings().size();
    }
    Callable<Integer> next;
    try (Guard guard = client.exclusive(name + "/" + tasks).acquire()) {
      next = client.inherit(() -> countBindingsAfter(tasks - 1));
    }
    return spawn(next).get();
  }

  private String insert(int row) {
    return "insert into unguarded (id) values (" + (base + row) + ")";
  }

  private boolean put(DataSource source, int row) throws SQLException {
    try (Connection db = source.getConnection()) {
      return send(db, insert(row));
    }
  }

  private List<Long> rows() throws Exception {
    try (Connection db = database.administrator()) {
      String sql = "select id - %1$d from unguarded where id - %1$d between 0 and 99 order by id";
      return numbers(db, sql.formatted(base));
    }
  }
}
