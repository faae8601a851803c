package lockd;

import static lockd.Database.append;
import static lockd.FenceRefusal.MISPLACED;
import static lockd.FenceRefusal.NO_TICKET;
import static lockd.FenceRefusal.STALE;
import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Callable;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;
import org.postgresql.jdbc.PgConnection;

/**
 * Tests the fenced data source. The pool has one connection, so each borrower gets the same. It is
 * not strict, so that the gateway's guard rules show which statements have tickets.
 */
@SuppressWarnings("try")
@ParameterizedClass
@EnumSource(Database.class)
class FencedTest {
  private static Lockd client;
  private static Lockd other;

  private final int order = Database.newOrder();
  private final int second = Database.newOrder();
  private final String name = "orders/" + order;
  private final LockRequest lock = client.exclusive(name);
  private final Database database;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;

  FencedTest(Database database) throws Exception {
    this.database = database;
    this.pool = database.pool(1);
    this.fenced = client.fence(pool).strict(false);
  }

  @BeforeAll
  static void connect() throws Exception {
    client = Cell.shared().connect();
    other = Cell.shared().connect();
  }

  @AfterAll
  static void disconnect() {
    client.close();
    other.close();
  }

  @AfterEach
  void connectionIsLeftWithoutTickets() throws Exception {
    assertRefused(NO_TICKET, () -> append(pool, order, 0));
    fenced.close();
    assertTrue(pool.isClosed());
  }

  @Test
  void autoCommitStatementsHaveTheTicketsOfTheirThreadOnly() throws Exception {
    try (Guard guard = lock.acquire()) {
      // pgjdbc prepares a statement on the server from its fifth use.
      for (int i = 0; i < 8; i++) {
        append(fenced, order, 1);
        spawn(() -> assertRefused(NO_TICKET, () -> append(fenced, order, 0))).get();
      }
      assertRefused(NO_TICKET, () -> append(fenced, second, 0));
    }
    assertRefused(NO_TICKET, () -> append(fenced, order, 0));
    assertEquals(Collections.nCopies(8, 1L), database.ledger(order));
  }

  @Test
  void autoCommitKeepsBatchesKeysAndResultsUsable() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Statement statement = db.createStatement()) {
      statement.addBatch(insert(1));
      statement.addBatch(insert(2));
      statement.executeBatch();
      assertEquals(1, statement.executeUpdate(insert(3), Statement.RETURN_GENERATED_KEYS));
      assertTrue(statement.getGeneratedKeys().next());
      // MariaDB's driver would stream, which lockd refuses.
      int fetchSize = database == Database.POSTGRESQL ? 1 : 0;
      statement.setFetchSize(fetchSize);
      ResultSet rows = statement.executeQuery("select token from writes where id = " + order);
      assertTrue(rows.next() && rows.next() && rows.next() && !rows.next());
      assertThrows(SQLException.class, () -> statement.execute("select * from nowhere"));
      assertTrue(db.getAutoCommit());
      assertEquals(fetchSize, statement.getFetchSize());
    }
    assertEquals(List.of(1L, 2L, 3L), database.ledger(order));
  }

  @Test
  void eachTransactionOfAConnectionPresentsAgain() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = begin()) {
      append(db, order, 1);
      db.commit();
      append(db, order, 2);
      db.rollback();
      append(db, order, 3);
      db.setAutoCommit(true);
      db.setAutoCommit(false);
      append(db, order, 4);
    }
    assertEquals(List.of(1L, 3L), database.ledger(order));
  }

  @Test
  void transactionThatTouchesNoTableLeavesNoTicket() throws Exception {
    try (Guard guard = lock.acquire()) {
      for (String end : List.of("commit", "rollback", "close", "auto-commit")) {
        try (Connection db = begin()) {
          db.setAutoCommit(end.equals("auto-commit"));
          // The driver refuses this statement itself, after the tickets were presented.
          assertThrows(SQLException.class, db.prepareStatement("select ?")::execute);
          if (end.equals("commit")) {
            db.commit();
          } else if (end.equals("rollback")) {
            db.rollback();
          }
        }
        assertRefused(NO_TICKET, () -> append(pool, order, 0));
      }
    }
  }

  @Test
  void isolationAndReadOnlySettingsWork() throws Exception {
    try (Guard guard = lock.acquire()) {
      try (Connection db = begin()) {
        db.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
        append(db, order, 1);
        db.commit();
        db.createStatement().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ");
        append(db, order, 2);
        db.commit();
      }
      try (Connection db = begin()) {
        db.setReadOnly(true);
        read(db);
        db.commit();
      }
    }
    assertEquals(List.of(1L, 2L), database.ledger(order));
  }

  @Test
  void locksTakenInsideATransactionAddTheirTickets() throws Exception {
    try (Connection db = begin()) {
      db.setTransactionIsolation(Connection.TRANSACTION_READ_COMMITTED);
      read(db);
      try (Guard outer = lock.acquire()) {
        append(db, order, 1);
        try (Guard inner = client.exclusive("orders/" + second).acquire();
            Guard reader = client.shared("report/" + order).acquire();
            Guard permit = client.semaphore("workers/" + order, 2).acquire()) {
          append(db, second, 2);
          append(db, order, 3);
          db.commit();
        }
      }
    }
    assertEquals(List.of(1L, 3L), database.ledger(order));
    assertEquals(List.of(2L), database.ledger(second));
  }

  @Test
  void lockTakenAfterTheSnapshotIsRefused() throws Exception {
    try (Connection db = begin()) {
      db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
      read(db);
      try (Guard guard = lock.acquire()) {
        assertRefused(MISPLACED, () -> append(db, order, 1));
      }
    }
  }

  @Test
  void ticketsSurviveARollbackToASavepoint() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = begin()) {
      db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
      Savepoint savepoint = db.setSavepoint();
      append(db, order, 1);
      assertThrows(SQLException.class, () -> db.createStatement().execute("select * from nowhere"));
      db.rollback(savepoint);
      append(db, order, 2);
      db.commit();
    }
    try (Connection db = begin()) {
      Savepoint beforeTheLock = db.setSavepoint();
      try (Guard guard = lock.acquire()) {
        append(db, order, 3);
        db.rollback(beforeTheLock);
        append(db, order, 4);
        db.commit();
      }
    }
    assertEquals(List.of(2L, 4L), database.ledger(order));
  }

  @Test
  void lockStaysHeldUntilItsTransactionEnds() throws Exception {
    try (Connection db = begin()) {
      for (int i = 1; i <= 2; i++) {
        try (Guard guard = lock.acquire()) {
          append(db, order, i);
        }
        assertEquals(Optional.empty(), other.exclusive(name).tryAcquire());
        assertEquals(Optional.empty(), spawn(lock::tryAcquire).get());
      }
      db.commit();
      other.exclusive(name).acquire().close();
      assertRefused(NO_TICKET, () -> append(db, order, 0));
    }
    assertEquals(List.of(1L, 2L), database.ledger(order));
  }

  @Test
  void lostLockFailsStatementsAndTheCommit() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = begin()) {
      append(db, order, 1);
      Cell.shared().breakNow(name);
      until(() -> !guard.isHeld());
      assertInstanceOf(LockLostException.class, assertRefused(STALE, () -> read(db)).getCause());
      assertThrows(LockLostException.class, guard::close);
      assertRefused(STALE, () -> append(db, order, 2));
      assertRefused(STALE, db::commit);
      read(db);
      db.commit();
    }
    assertEquals(List.of(), database.ledger(order));
  }

  @Test
  void gatewayRefusesAHolderThatHasNotNoticedItsLoss() throws Exception {
    Cell cell = Cell.shared();
    try (Lockd deaf = cell.connect();
        FencedDataSource successor = other.fence(database.pool(1))) {
      Guard guard = deaf.exclusive(name).acquire();
      // While this thread has the client's monitor, the client cannot receive the notice of the
      // break.
      synchronized (deaf.engine) {
        cell.breakNow(name);
        try (Guard next = other.exclusive(name).acquire()) {
          append(successor, order, 2);
        }
        guard.check();
        SQLException error = assertRefused(STALE, () -> append(deaf.fence(pool), order, 1));
        assertInstanceOf(SQLNonTransientException.class, error);
        assertInstanceOf(SQLException.class, error.getCause());
      }
    }
    assertEquals(List.of(2L), database.ledger(order));
  }

  @Test
  void sessionThatTheFenceEndedDoesNotPoisonThePool() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = begin();
        FencedDataSource successor = other.fence(database.pool(1))) {
      append(db, order, 1);
      guard.abandon("it is too slow");
      try (Guard next = other.exclusive(name).acquire()) {
        append(successor, order, 2);
      }
      assertTrue(assertRefused(STALE, db::commit).getMessage().contains("too slow"));
      db.rollback();
    }
    assertThrows(LockLostException.class, guard::close);
    assertEquals(List.of(2L), database.ledger(order));
  }

  @Test
  void objectsOfAConnectionLeadBackToTheWrapper() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection();
        Statement statement =
            db.createStatement(ResultSet.TYPE_FORWARD_ONLY, ResultSet.CONCUR_UPDATABLE)) {
      assertSame(db, db.unwrap(Connection.class));
      assertSame(db, db.getMetaData().getConnection());
      assertSame(db, db.prepareStatement("select 1").getConnection());
      assertSame(statement, statement.unwrap(Statement.class));
      assertSame(pool, fenced.unwrap(HikariDataSource.class));
      append(db, order, 1);
      ResultSet rows =
          statement.executeQuery("select n, id, token from writes where id = " + order);
      assertSame(statement, rows.getStatement());
      rows.next();
      rows.updateLong("token", 2);
      rows.updateRow();
    }
    assertEquals(List.of(2L), database.ledger(order));
  }

  @Test
  void driversOwnConnectionIsFencedInATransactionAndRefusedOutside() throws Exception {
    Class<? extends Connection> type =
        database == Database.POSTGRESQL ? PgConnection.class : org.mariadb.jdbc.Connection.class;
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      assertEquals("55000", assertThrows(SQLException.class, () -> db.unwrap(type)).getSQLState());
      db.setAutoCommit(false);
      Connection own = db.unwrap(type);
      append(own, order, 1);
      if (own instanceof PgConnection postgres) {
        postgres
            .getCopyAPI()
            .copyIn("copy writes (id, token) from stdin", new StringReader(order + "\t2\n"));
      } else {
        append(own, order, 2);
      }
      db.commit();
    }
    assertEquals(List.of(1L, 2L), database.ledger(order));
  }

  @Test
  void anotherThreadCannotUseAFencedTransaction() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = begin()) {
      append(db, order, 1);
      SQLException error =
          spawn(() -> assertThrows(SQLException.class, () -> append(db, order, 0))).get();
      assertTrue(error.getMessage().contains("another thread"));
      db.commit();
    }
    assertEquals(List.of(1L), database.ledger(order));
  }

  @Test
  void guardCanBeHandedToAnotherThread() throws Exception {
    Guard guard = lock.acquire().detach();
    assertRefused(NO_TICKET, () -> append(fenced, order, 0));
    Callable<SQLException> work =
        () -> {
          append(fenced, order, 1);
          guard.close();
          return assertRefused(STALE, () -> append(fenced, order, 0));
        };
    spawn(() -> guard.call(work)).get();
    assertThrows(LockLostException.class, () -> guard.call(work));
    assertEquals(List.of(1L), database.ledger(order));
  }

  @Test
  void transactionsInSqlTextAreRefusedUnderALock() throws Exception {
    try (Connection db = fenced.getConnection();
        Statement statement = db.createStatement()) {
      statement.execute("BEGIN");
      try (Guard guard = lock.acquire()) {
        assertEquals(
            "25000", assertThrows(SQLException.class, () -> append(db, order, 0)).getSQLState());
      }
      statement.execute("ROLLBACK");
      try (Guard guard = lock.acquire()) {
        assertEquals(
            "25000",
            assertThrows(SQLException.class, () -> statement.execute(" begin")).getSQLState());
        db.setAutoCommit(false);
        statement.execute("SAVEPOINT a");
        statement.execute("ROLLBACK TO SAVEPOINT a");
        append(db, order, 1);
        db.commit();
      }
    }
    assertEquals(List.of(1L), database.ledger(order));
  }

  @Test
  void poolThatBypassesTheGatewayIsReported() throws Exception {
    HikariDataSource direct = database.pool(1);
    direct.setJdbcUrl(database.url(database.direct));
    try (FencedDataSource bypass = client.fence(direct);
        Guard guard = lock.acquire();
        Connection db = bypass.getConnection()) {
      assertTrue(
          assertThrows(SQLException.class, () -> read(db)).getMessage().contains("no gateway"));
    }
  }

  private Connection begin() throws SQLException {
    Connection connection = fenced.getConnection();
    connection.setAutoCommit(false);
    return connection;
  }

  private String insert(long token) {
    return "insert into writes (id, token) values (" + order + ", " + token + ")";
  }

  private static void read(Connection connection) throws SQLException {
    connection.createStatement().executeQuery("select count(*) from writes").close();
  }

  private static SQLException assertRefused(FenceRefusal expected, Executable call) {
    SQLException error = assertThrows(SQLException.class, call);
    assertEquals(Optional.of(expected), FenceRefusal.of(error), error.toString());
    return error;
  }
}
