package lockd;

import static lockd.Database.append;
import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransactionRollbackException;
import java.util.List;
import java.util.concurrent.Callable;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Tests the parts of the contract that the shared table cannot express. */
@SuppressWarnings("try")
@ParameterizedClass
@EnumSource(Database.class)
class OutcomeTest {
  private final Lockd client = Cell.shared().connect();
  private final int order = Database.newOrder();
  private final LockRequest lock = client.exclusive("orders/" + order);
  private final Database database;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;

  OutcomeTest(Database database) throws Exception {
    this.database = database;
    this.pool = database.pool(1);
    this.fenced = client.fence(pool);
  }

  @AfterEach
  void close() throws IOException {
    fenced.close();
    client.close();
  }

  @Test
  void lossAfterAnAutoCommitWriteIsCommitted() throws Exception {
    Guard guard = lock.acquire();
    append(fenced, order, 1);
    client.simulateLoss(guard.name());
    assertEquals(
        Outcome.COMMITTED,
        Outcome.of(assertThrows(SQLException.class, () -> append(fenced, order, 2))));
    assertEquals(Outcome.COMMITTED, assertThrows(LockLostException.class, guard::close).outcome());
  }

  @Test
  void errorOfTheApplicationAfterACommitIsNotReportedAsRolledBack() {
    Callable<?> request =
        () -> {
          try (Guard guard = lock.acquire()) {
            append(fenced, order, 1);
            throw new IOException("cannot send the receipt for " + guard.name());
          }
        };
    assertEquals(Outcome.UNKNOWN, Outcome.of(assertThrows(IOException.class, request::call)));
  }

  @Test
  void taskUnderAKeptLockHasItsOwnOutcome() throws Exception {
    for (Outcome own : List.of(Outcome.ROLLED_BACK, Outcome.COMMITTED)) {
      Guard guard = lock.acquire();
      append(fenced, order, 1);
      Callable<?> task =
          () -> {
            if (own == Outcome.COMMITTED) {
              append(fenced, order, 2);
            }
            client.simulateLoss(guard.name());
            append(fenced, order, 3);
            return null;
          };
      assertEquals(own, Outcome.of(assertThrows(SQLException.class, () -> guard.call(task))));
      var unstarted = assertThrows(LockLostException.class, () -> guard.call(task));
      assertEquals(Outcome.ROLLED_BACK, Outcome.of(unstarted));
      Callable<?> job =
          () -> {
            try (guard) {
              return guard.call(task);
            }
          };
      assertEquals(Outcome.COMMITTED, Outcome.of(assertThrows(LockLostException.class, job::call)));
    }
  }

  @Test
  void lossOfALockWithoutSeenWorkIsUnknown() throws Exception {
    Guard guard = lock.acquire();
    try (Connection plain = pool.getConnection()) {
      append(plain, "plain_writes", order, 1);
    }
    client.simulateLoss(guard.name());
    assertEquals(Outcome.UNKNOWN, Outcome.of(assertThrows(LockLostException.class, guard::close)));
  }

  @Test
  void lossInATaskWithoutSeenWorkIsUnknown() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = fenced.getConnection()) {
      numbers(db, "select 1");
    }
    Callable<?> task =
        () -> {
          client.simulateLoss(guard.name());
          guard.check();
          return null;
        };
    var error = assertThrows(LockLostException.class, () -> guard.call(task));
    assertEquals(Outcome.UNKNOWN, error.outcome());
  }

  @Test
  void refusedFirstStatementIsRolledBack() throws Exception {
    Guard guard = lock.acquire();
    client.simulateLoss(guard.name());
    var error = assertThrows(SQLException.class, () -> append(fenced, order, 1));
    assertEquals(Outcome.ROLLED_BACK, Outcome.of(error));
    assertEquals(Outcome.ROLLED_BACK, Outcome.of(assertThrows(Exception.class, guard::close)));
  }

  @Test
  void errorOfWorkThatNoLockCoversIsUnknown() throws Exception {
    try (Guard guard = lock.acquire();
        Connection plain = pool.getConnection()) {
      assertEquals(Outcome.UNKNOWN, outcomeOfFailure(plain));
    }
    try (Connection db = fenced.getConnection()) {
      assertEquals(Outcome.UNKNOWN, client.withoutLocks(() -> outcomeOfFailure(db)));
    }
  }

  @Test
  void failedAcquisitionIsRolledBack() {
    client.close();
    var error = assertThrows(LockdException.class, lock::acquire);
    assertEquals(Outcome.ROLLED_BACK, Outcome.of(error));
  }

  @Test
  void refusalAfterACommitIsCommitted() throws Exception {
    try (Guard guard = lock.acquire()) {
      append(fenced, order, 1);
      var error = assertThrows(SQLException.class, () -> append(fenced, Database.newOrder(), 2));
      assertEquals(FenceRefusal.NO_TICKET, FenceRefusal.of(error).orElseThrow());
      assertEquals(Outcome.COMMITTED, Outcome.of(error));
    }
  }

  @Test
  void noErrorAfterACommitIsReportedAsRolledBack() throws Exception {
    try (Guard guard = lock.acquire()) {
      try (Connection db = fenced.getConnection()) {
        assertEquals(Outcome.ROLLED_BACK, outcomeOfFailure(db));
        append(db, order, 1);
        assertEquals(Outcome.UNKNOWN, outcomeOfFailure(db));
      }
      assertEquals(Outcome.UNKNOWN, Outcome.of(assertThrows(LockdException.class, lock::acquire)));
      pool.close();
      assertEquals(
          Outcome.UNKNOWN, Outcome.of(assertThrows(SQLException.class, fenced::getConnection)));
    }
  }

  @Test
  void errorOfAnAfterCommitCallbackIsNotReportedAsRolledBack() throws Exception {
    try (Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      try (Guard guard = lock.acquire()) {
        append(db, order, 1);
      }
      db.commit();
      assertEquals(Outcome.UNKNOWN, client.withoutLocks(() -> outcomeOfFailure(db)));
    }
  }

  @Test
  void staleSecondLockLeavesTheFirstOneHeld() throws Exception {
    int second = Database.newOrder();
    try (Guard first = lock.acquire();
        Lockd other = Cell.shared().connect()) {
      Guard stale = client.exclusive("orders/" + second).acquire();
      // While this thread has the client's monitor, the client cannot learn of its loss.
      synchronized (client.engine) {
        Cell.shared().breakNow(stale.name());
        try (Guard next = other.exclusive(stale.name()).acquire()) {
          append(other.fence(pool), second, 2);
        }
        assertEquals(
            "FN001",
            assertThrows(SQLException.class, () -> append(fenced, second, 1)).getSQLState());
      }
      assertThrows(LockLostException.class, stale::close);
      append(fenced, order, 1);
    }
    assertEquals(List.of(1L), database.ledger(order));
  }

  @Test
  void redactionReplacesOnlyTheTickets() throws Exception {
    try (Guard guard = lock.acquire()) {
      String tickets = guard.tickets();
      for (String quoted : List.of(tickets, tickets.substring(0, 40) + "...")) {
        var error = new SQLException("bulk1.csv: '" + quoted + "'");
        assertEquals("bulk1.csv: '<ticket>'", SqlErrors.withoutTickets(error).getMessage());
      }
    }
  }

  @Test
  void lossAfterOnlyReadsIsRolledBack() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = fenced.getConnection()) {
      numbers(db, "/* a comment */ select count(*) from writes where id in (1, 2)");
    }
    client.simulateLoss(guard.name());
    assertEquals(Outcome.ROLLED_BACK, Outcome.of(assertThrows(Exception.class, guard::close)));
  }

  @Test
  void connectionThatBreaksAtTheCommitIsUnknownThroughSpring() throws Exception {
    int gateway = Integer.parseInt(database.url().split("[:/]")[5]);
    try (Forwarder port = new Forwarder(gateway)) {
      pool.setJdbcUrl(database.url(port.port()));
      Guard guard = lock.acquire();
      Runnable work =
          () -> {
            new JdbcTemplate(fenced).update("insert into writes (id) values (?)", order);
            try {
              port.dropConnections();
            } catch (IOException e) {
              throw new AssertionError(e);
            }
          };
      var transactions = new TransactionTemplate(new JdbcTransactionManager(fenced));
      var error =
          assertThrows(Exception.class, () -> transactions.executeWithoutResult(it -> work.run()));
      assertEquals(Outcome.UNKNOWN, Outcome.of(error), error.toString());
      client.simulateLoss(guard.name());
      assertEquals(Outcome.UNKNOWN, Outcome.of(assertThrows(Exception.class, guard::close)));
    }
  }

  @Test
  void commitAfterADeadlockIsTransientAndTheRetryWorks() throws Exception {
    try (Interpreter rival = new Interpreter(database);
        Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      append(db, order, 1);
      assertTrue(rival.deadlock(db).getSQLState().startsWith("40"));
      var error = assertThrows(SQLException.class, () -> db.setAutoCommit(true));
      assertInstanceOf(SQLTransactionRollbackException.class, error);
      append(db, order, 2);
      db.commit();
    }
    assertEquals(List.of(2L), database.ledger(order));
  }

  @Test
  void innerLocksAreReleasedByEachCommit() throws Exception {
    try (Guard job = lock.acquire();
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      for (int i = 0; i < 20; i++) {
        int inner = Database.newOrder();
        try (Guard guard = client.exclusive("orders/" + inner).acquire()) {
          append(db, inner, 1);
        }
        db.commit();
        assertEquals(List.of(1L), database.ledger(inner));
      }
    }
  }

  @Test
  void innerTicketSurvivesARollbackToASavepointInSqlText() throws Exception {
    try (Guard outer = client.exclusive("orders/outer-" + order).acquire();
        Connection db = fenced.getConnection()) {
      db.setTransactionIsolation(Connection.TRANSACTION_READ_COMMITTED);
      db.setAutoCommit(false);
      send(db, "savepoint Early");
      try (Guard inner = lock.acquire()) {
        append(db, order, 1);
        assertThrows(SQLException.class, () -> send(db, "select * from nowhere"));
        send(db, "rollback to savepoint early");
        append(db, order, 2);
      }
      db.commit();
    }
    assertEquals(List.of(2L), database.ledger(order));
  }

  @Test
  void metadataQueryMayComeFirstUnderRepeatableRead() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
      db.setAutoCommit(false);
      db.getSchema();
      assertTrue(db.getMetaData().getColumns(null, null, "writes", "%").next());
      append(db, order, 1);
      db.commit();
    }
    assertEquals(List.of(1L), database.ledger(order));
  }

  @Test
  void blockThatCommitsInAutoCommitModeWorksOrIsRefusedWithTheCause() throws Exception {
    String insert = "insert into writes (id, token) values (" + order + ", 1); commit;";
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      if (database == Database.MARIADB) {
        send(db, "begin not atomic " + insert + " end");
      } else {
        var error =
            assertThrows(SQLException.class, () -> send(db, "do $$ begin " + insert + " end $$"));
        assertTrue(error.getMessage().contains("under a lock"), error.getMessage());
        assertEquals(Outcome.ROLLED_BACK, Outcome.of(error));
      }
    }
    assertEquals(database == Database.MARIADB ? List.of(1L) : List.of(), database.ledger(order));
  }

  @Test
  void maintenanceUnderALockIsFencedOrRefusedWithTheRemedy() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      if (database == Database.MARIADB) {
        send(db, "analyze table unguarded");
      } else {
        for (String text : List.of("vacuum unguarded", "discard all")) {
          var error = assertThrows(SQLException.class, () -> send(db, text));
          assertEquals("55000", error.getSQLState());
          assertTrue(error.getMessage().contains("Guard.login"), error.getMessage());
        }
        client.withoutLocks(() -> send(db, "vacuum unguarded"));
      }
      append(db, order, 1);
    }
    assertEquals(List.of(1L), database.ledger(order));
  }

  private static Outcome outcomeOfFailure(Connection db) {
    return Outcome.of(assertThrows(SQLException.class, () -> send(db, "select * from nowhere")));
  }
}
