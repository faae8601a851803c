package lockd;

import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.stream.LongStream;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.ExecutorType;
import org.apache.ibatis.session.SqlSession;
import org.apache.ibatis.session.SqlSessionFactory;
import org.apache.ibatis.session.SqlSessionFactoryBuilder;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.EnumSource;

/** Tests a fenced data source with one connection, on a table without a guard rule. */
@SuppressWarnings("try")
@ParameterizedClass
@EnumSource(Database.class)
class UnguardedTest {
  /** A mapper of MyBatis. */
  interface Rows {
    @Insert("insert into unguarded (id) values (#{id})")
    void add(long id);
  }

  private final Lockd client = Cell.shared().connect();
  private final long base = Interpreter.newRange();
  private final String name = "job/" + base;
  private final LockRequest lock = client.exclusive(name);
  private final Tracer tracer = new Tracer();
  private final Database database;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;

  UnguardedTest(Database database) throws Exception {
    this.database = database;
    pool = database.pool(1);
    fenced = client.fence(tracer.wrap(DataSource.class, pool));
  }

  @AfterEach
  void close() {
    pool.close();
    client.close();
  }

  @Test
  void strictReturnsTheSamePool() {
    assertSame(fenced, fenced.strict());
  }

  @Test
  void workWithoutATicketSendsNothingExtraAndNeedsNoCell() throws Exception {
    Guard reader = client.shared(name).acquire();
    put(fenced, 1);
    client.close();
    put(fenced, 2);
    client.withoutLocks(() -> put(fenced, 3));
    assertEquals(List.of(insert(1), insert(2), insert(3)), tracer.texts);
    assertEquals(0, reader.fencedTransactions());
  }

  @Test
  void gatewayIsAskedOnceForEachConnectionAndNoTextHasATicket() throws Exception {
    try (Guard guard = lock.acquire()) {
      put(fenced, 1);
      put(fenced, 2);
      put(pool, 3);
      assertEquals(2, guard.fencedTransactions());
      assertFalse(tracer.texts.toString().contains(guard.tickets()));
    }
    assertEquals(1, tracer.texts.stream().filter(it -> it.contains("scope")).count());
  }

  @ParameterizedTest
  @CsvSource({"true, gateway install", "false, JDBC driver"})
  void oldGatewayOrDriverIsRefusedOnlyUnderALock(boolean isGateway, String text) throws Exception {
    tracer.hasOldGateway = isGateway;
    tracer.hasOldDriver = !isGateway;
    try (Guard guard = lock.acquire()) {
      try (Connection db = begin()) {
        assertFails(text, () -> send(db, insert(1)));
        assertFails(text, () -> send(db, insert(2)));
      }
      assertFails(text, () -> put(fenced, 3));
    }
    client.withoutLocks(() -> put(fenced, 4));
    assertEquals(List.of(4L), rows());
  }

  @Test
  void lentTaskIsFencedAndRefusedAfterTheRelease() throws Exception {
    Callable<?> late;
    try (Guard guard = lock.acquire()) {
      spawn(client.lend(() -> put(fenced, 1))).get();
      spawn(guard.lend(() -> put(fenced, 2))).get();
      spawn(client.withoutLocks(() -> client.lend(() -> put(fenced, 3)))).get();
      assertEquals(2, guard.fencedTransactions());
      late =
          client.lend(() -> {
            client.withoutLocks(() -> put(fenced, 4));
            return assertFails("withoutLocks", () -> put(fenced, 0));
          });
    }
    assertEquals(Outcome.COMMITTED, Outcome.of((Throwable) spawn(late).get()));
    client.withoutLocks(() -> put(fenced, 5));
    assertEquals(List.of(1L, 2L, 3L, 4L, 5L), rows());
  }

  @Test
  void lockThatIsTakenAgainInWithoutLocksIsPresented() throws Exception {
    ReentrantView view = lock.asLock();
    view.lock();
    client.withoutLocks(() -> {
      put(fenced, 1);
      view.lock();
      put(fenced, 2);
      view.unlock();
    });
    assertEquals(1, view.guard().fencedTransactions());
  }

  @Test
  void rollbacksRunAfterALoss() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = begin()) {
      send(db, "savepoint a");
      send(db, insert(1));
      client.simulateLoss(name);
      send(db, "rollback to savepoint a");
      db.rollback();
      db.setAutoCommit(true);
      client.withoutLocks(() -> send(db, insert(2)));
      assertFails("FN001", () -> send(db, insert(3)));
    }
    assertEquals(1, guard.fencedTransactions());
    assertEquals(List.of(2L), rows());
  }

  @Test
  void transactionPresents64Tickets() throws Exception {
    String[] names = LongStream.range(0, 64).mapToObj(i -> name + "/" + i).toArray(String[]::new);
    try (Guard guard = client.allOf(names).acquire()) {
      put(fenced, 1);
    }
    assertEquals(List.of(1L), rows());
  }

  @Test
  void keptLockBeyondThe64thFencesTheTransaction() throws Exception {
    pool.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    try (Connection db = begin();
        FencedDataSource next = client.fence(database.pool(1))) {
      Statement batch = db.createStatement();
      addUnderLocks(batch, 1, 64);
      try (Guard guard = lock.acquire()) {
        batch.addBatch(insert(2));
      }
      batch.executeBatch();
      // The driver's own commit stands for one that has passed the client's last check.
      Connection own = db.unwrap(driversConnection());
      client.simulateLoss(name);
      spawn(
              () -> {
                try (Guard guard = lock.acquire()) {
                  return put(next, 3);
                }
              })
          .get();
      assertThrows(SQLException.class, own::commit);
    }
    assertEquals(List.of(3L), rows());
  }

  @Test
  void writeIsRefusedIfAKeptLockCannotBePresented() throws Exception {
    pool.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    try (Connection db = begin();
        Statement batch = db.createStatement()) {
      for (int row = 0; row < 5; row++) {
        addUnderLocks(batch, row, 52);
      }
      assertFails("commit more often", batch::executeBatch);
    }
  }

  @Test
  void testNeedsNoGateway() throws Exception {
    pool.setJdbcUrl(database.url(database.direct));
    DataSource tested = fenced.forTestsWithoutGateway();
    Guard guard = lock.acquire();
    assertFails("no gateway", () -> put(fenced, 0));
    put(tested, 1);
    client.simulateLoss(name);
    assertFails("FN001", () -> put(tested, 2));
    assertFails("FN001", () -> put(fenced, 3));
    assertEquals(1, guard.fencedTransactions());
    assertEquals(List.of(1L), rows());
  }

  @Test
  void driversOwnConnectionIsFencedInEachTransactionAndRefusedOutside() throws Exception {
    pool.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    Class<? extends Connection> type = driversConnection();
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      assertFails("withoutLocks", () -> db.unwrap(type));
      db.setAutoCommit(false);
      Connection own = db.unwrap(type);
      for (int row = 1; row <= 2; row++) {
        send(own, insert(row));
        db.commit();
      }
      assertEquals(2, guard.fencedTransactions());
    }
    assertEquals(List.of(1L, 2L), rows());
  }

  @Test
  void statementAfterATextWithACommitPresentsAgain() throws Exception {
    pool.setJdbcUrl(pool.getJdbcUrl() + "&allowMultiQueries=true");
    try (Guard guard = lock.acquire();
        Connection db = begin()) {
      send(db, "select '; commit; x'");
      send(db, insert(1) + "; commit");
      tracer.texts.clear();
      send(db, insert(2));
      assertTrue(tracer.texts.get(0).contains("ticket"), "" + tracer.texts);
      db.setAutoCommit(true);
      if (database == Database.POSTGRESQL) {
        assertFails("same text", () -> send(db, "select 1; commit; " + insert(3)));
        assertFails(
            "separately",
            () -> send(db, "set transaction isolation level serializable; " + insert(4)));
      }
    }
    assertEquals(List.of(1L, 2L), rows());
  }

  @Test
  void myBatisSharesOneConnectionBetweenTwoHoldersAndARequest() throws Exception {
    SqlSessionFactory sessions = myBatis();
    Guard lost = lock.acquire().detach();
    Guard valid = client.exclusive(name + "/valid").acquire().detach();
    client.simulateLoss(name);
    var refused = spawn(lost.lend(() -> add(sessions, 1)));
    var holder = spawn(valid.lend(() -> add(sessions, 2)));
    client.withoutLocks(() -> add(sessions, 3));
    holder.get();
    assertFails("FN001", refused::get);
    assertEquals(1, valid.fencedTransactions());
    assertEquals(List.of(2L, 3L), rows());
  }

  @Test
  void batchThatMyBatisSendsAtTheCommitKeepsItsLock() throws Exception {
    try (SqlSession session = myBatis().openSession(ExecutorType.BATCH)) {
      Guard guard = lock.acquire();
      try (guard) {
        session.getMapper(Rows.class).add(base + 1);
      }
      session.commit();
      assertEquals(1, guard.fencedTransactions());
    }
    assertEquals(List.of(1L), rows());
  }

  @Test
  void deferredWriteUnderALockAfterTheSnapshotIsRefused() throws Exception {
    try (Connection db = begin();
        Statement batch = db.createStatement()) {
      db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
      client.withoutLocks(() -> numbers(db, "select count(*) from unguarded"));
      try (Guard guard = lock.acquire()) {
        batch.addBatch(insert(1));
      }
      assertFails("first read", batch::executeBatch);
    }
  }

  private void addUnderLocks(Statement batch, int row, int count) throws Exception {
    var names = LongStream.range(0, count).mapToObj(i -> name + "/" + row + "/" + i);
    try (Guard guard = client.allOf(names.toArray(String[]::new)).acquire()) {
      batch.addBatch(insert(row));
    }
  }

  private Class<? extends Connection> driversConnection() throws Exception {
    try (Connection bare = database.administrator()) {
      return bare.getClass();
    }
  }

  private SqlSessionFactory myBatis() {
    var settings = new Configuration(new Environment("test", new JdbcTransactionFactory(), fenced));
    settings.addMapper(Rows.class);
    return new SqlSessionFactoryBuilder().build(settings);
  }

  private Void add(SqlSessionFactory sessions, int row) {
    try (SqlSession session = sessions.openSession()) {
      session.getMapper(Rows.class).add(base + row);
      session.commit();
      return null;
    }
  }

  private Connection begin() throws SQLException {
    Connection db = fenced.getConnection();
    db.setAutoCommit(false);
    return db;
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
      return numbers(
          db,
          "select id - %1$d from unguarded where id - %1$d between 0 and 99 order by id"
              .formatted(base));
    }
  }

  private static Exception assertFails(String text, Executable call) {
    Exception error = assertThrows(Exception.class, call);
    assertTrue(error.getMessage().contains(text), error.toString());
    return error;
  }
}
