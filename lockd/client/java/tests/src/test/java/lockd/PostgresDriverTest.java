package lockd;

import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Tests the settings and reads of pgjdbc under a lock, as docs/clients/java.md describes them. */
@SuppressWarnings("try")
class PostgresDriverTest {
  private final Lockd client = Cell.shared().connect();
  private final int order = Database.newOrder();
  private final LockRequest lock = client.exclusive("orders/" + order);
  private final FencedDataSource fenced = client.fence(Database.POSTGRESQL.pool(1));
  private final Connection db = fenced.getConnection();

  PostgresDriverTest() throws Exception {}

  @AfterEach
  void close() throws Exception {
    db.close();
    fenced.close();
    client.close();
  }

  @Test
  void releaseThatCannotAbortAConnectionIsRefused() throws Exception {
    Tracer tracer = new Tracer();
    try (Lockd own = Cell.shared().connect();
        var plain = Database.POSTGRESQL.pool(1);
        var _ = own.exclusive("old-pgjdbc").acquire()) {
      var source = own.fence(tracer.wrap(DataSource.class, plain));
      try (Connection db = source.getConnection()) {
        tracer.driverVersion = "42.7.5";
        var refused = assertThrows(SQLException.class, () -> Dialect.send(db, "select 1"));
        assertTrue(refused.getMessage().contains("pgjdbc 42.7.6"), refused.getMessage());
        tracer.driverVersion = "42.7.6";
        Dialect.send(db, "select 1");
      }
    }
  }

  @Test
  void eachFormOfSetTransactionPrecedesTheTickets() throws Exception {
    List<String> settings =
        List.of(
            "SET LOCAL TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "SET transaction_isolation = 'repeatable read'",
            "SET LOCAL transaction_deferrable TO on");
    db.setAutoCommit(false);
    try (Guard guard = lock.acquire()) {
      for (String setting : settings) {
        send(db, setting);
        Database.append(db, order, 1);
        db.commit();
      }
    }
    assertEquals(settings.size(), Database.POSTGRESQL.ledger(order).size());
  }

  @Test
  void isolationLevelCannotFollowAnotherSetting() throws Exception {
    db.setAutoCommit(false);
    try (Guard guard = lock.acquire()) {
      send(db, "SET LOCAL lock_timeout = 0");
      var error =
          assertThrows(
              SQLException.class, () -> send(db, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"));
      assertEquals("25001", error.getSQLState());
    }
  }

  @Test
  void readOnlyAppliesInAutoCommitMode() throws Exception {
    db.setReadOnly(true);
    try (Guard guard = lock.acquire()) {
      send(db, "SELECT 1");
      var error = assertThrows(SQLException.class, () -> Database.append(db, order, 1));
      assertEquals("25006", error.getSQLState());
    }
  }

  @Test
  void refusedUpdateAfterAReadIsNotToldToDropItsWork() throws Exception {
    Guard guard = lock.acquire();
    send(db, "SELECT version()");
    client.simulateLoss("orders/" + order);
    assertThrows(SQLException.class, () -> Database.append(db, order, 1));
    var loss = assertThrows(LockLostException.class, guard::close);
    assertEquals(Outcome.COMMITTED, loss.outcome());
    for (String advice : List.of("only a read", "check the data before you repeat or drop")) {
      assertTrue(loss.getMessage().contains(advice), loss.getMessage());
    }
  }
}
