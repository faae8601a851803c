package lockd;

import static lockd.Database.POSTGRESQL;
import static lockd.Database.append;
import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.StringReader;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Timestamp;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

/** Pins the round trips to the gateway, and compares fenced writes with the driver's own. */
@SuppressWarnings("try")
class FlightsTest {
  /** Exceeds the number of uses after which pgjdbc prepares a statement on the server. */
  private static final int ROUNDS = 7;

  private final int order = Database.newOrder();
  private final String insert = "insert into writes (id, token) values (" + order + ", 1)";
  private final Lockd client;
  private final Guard guard;
  private Forwarder port;
  private FencedDataSource fenced;

  FlightsTest() throws Exception {
    client = Cell.shared().connect();
    guard = client.exclusive("orders/" + order).acquire().detach();
  }

  @AfterEach
  void close() throws Exception {
    fenced.close();
    port.close();
    client.close();
  }

  @ParameterizedTest
  @CsvSource({
    "POSTGRESQL, true, 3",
    "POSTGRESQL, false, 3",
    "MARIADB, true, 5",
    "MARIADB, false, 3"
  })
  void writeTakesTheDocumentedRoundTrips(Database database, boolean autoCommit, int flights)
      throws Exception {
    underLock(
        database,
        "",
        db -> {
          // MariaDB may warn when it first loads a trigger, and reading a warning takes a trip.
          send(db, insert);
          db.setAutoCommit(autoCommit);
          Statement plain = db.createStatement();
          PreparedStatement prepared =
              db.prepareStatement(
                  "insert into writes (id, token) values (?, 1)", new String[] {"n"});
          prepared.setInt(1, order);
          List<Callable<?>> writes =
              List.of(
                  () -> plain.execute(insert),
                  () -> plain.executeLargeUpdate(insert, Statement.RETURN_GENERATED_KEYS),
                  prepared::executeUpdate);
          for (int i = 0; i < ROUNDS * writes.size(); i++) {
            port.flights.set(0);
            writes.get(i % writes.size()).call();
            if (!autoCommit) {
              db.commit();
            }
            assertEquals(flights, port.flights.get(), "write " + i);
          }
          assertEquals(1 + ROUNDS * writes.size(), database.ledger(order).size());
        });
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "",
        "&preferQueryMode=simple",
        "&prepareThreshold=-1",
        "&stringtype=unspecified",
        "&autosave=always&cleanupSavepoints=true",
        "&reWriteBatchedInserts=true&defaultRowFetchSize=1"
      })
  void resultsAndKeysAreThoseOfTheDriver(String options) throws Exception {
    underLock(
        POSTGRESQL,
        options,
        db -> {
          try (Connection direct =
              DriverManager.getConnection(POSTGRESQL.url(POSTGRESQL.direct) + options)) {
            assertEquals(transcript(direct), transcript(db));
          }
        });
  }

  @ParameterizedTest
  @ValueSource(strings = {"", "&preferQueryMode=simple", "&prepareThreshold=-1"})
  void newTicketPrecedesTheSnapshot(String options) throws Exception {
    underLock(
        POSTGRESQL,
        options,
        db -> {
          db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
          for (int i = 0; i < ROUNDS; i++) {
            int other = Database.newOrder();
            try (Guard next = client.exclusive("orders/" + other).acquire()) {
              append(db, other, 1);
            }
          }
        });
  }

  @ParameterizedTest
  @CsvSource({
    "true, cancel, 57014, ROLLED_BACK",
    "true, disconnect, 08006, ROLLED_BACK",
    "false, disconnect, 08006, ROLLED_BACK"
  })
  void interruptedWriteReportsItsOutcome(
      boolean autoCommit, String event, String state, Outcome outcome) throws Exception {
    underLock(
        POSTGRESQL,
        "",
        db -> {
          try (Connection admin = POSTGRESQL.administrator()) {
            send(admin, "select pg_advisory_lock(" + order + ")");
            db.setAutoCommit(autoCommit);
            Statement statement = db.createStatement();
            String waits =
                "insert into writes (id, token) select %1$d, 1 from pg_advisory_xact_lock(%1$d)"
                    .formatted(order);
            var error =
                Programs.spawn(() ->
                    guard.call(
                        () -> assertThrows(SQLException.class, () -> statement.execute(waits))));
            Programs.until(() ->
                !numbers(admin, "select 1 from pg_locks where not granted and objid = " + order)
                    .isEmpty());
            if (event.equals("cancel")) {
              statement.cancel();
            } else {
              port.dropConnections();
            }
            assertEquals(state, error.get().getSQLState());
            assertEquals(outcome, Outcome.of(error.get()));
            client.simulateLoss(guard.name());
            assertEquals(outcome, assertThrows(LockLostException.class, guard::close).outcome());
          }
          assertEquals(List.of(), POSTGRESQL.ledger(order));
        });
  }

  @Test
  void ticketsSurviveAFailedFirstWriteUnderAutosave() throws Exception {
    underLock(
        POSTGRESQL,
        "&autosave=always",
        db -> {
          db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
          db.setAutoCommit(false);
          assertThrows(SQLException.class, () -> send(db, "update writes set token = 1 / 0"));
          append(db, order, 1);
          db.commit();
          assertEquals(List.of(1L), POSTGRESQL.ledger(order));
        });
  }

  @Test
  void staleWriteIsRefusedAfterAnEarlierOneHasCommitted() throws Exception {
    underLock(
        POSTGRESQL,
        "",
        db -> {
          append(db, order, 1);
          // While this thread has the client's monitor, the client cannot learn of its loss.
          synchronized (client.engine) {
            Cell.shared().breakNow(guard.name());
            try (Lockd other = Cell.shared().connect();
                FencedDataSource successor = other.fence(POSTGRESQL.pool(1));
                Guard next = other.exclusive(guard.name()).acquire()) {
              append(successor, order, 2);
            }
            var error = assertThrows(SQLException.class, () -> append(db, order, 3));
            assertEquals("FN001", error.getSQLState());
            assertEquals(Outcome.COMMITTED, Outcome.of(error));
          }
          assertEquals(List.of(1L, 2L), POSTGRESQL.ledger(order));
        });
  }

  @Test
  void writeIsNeverSentToABareServer() throws Exception {
    underLock(
        POSTGRESQL,
        "",
        db -> {
          var pool = POSTGRESQL.pool(1);
          pool.setJdbcUrl(POSTGRESQL.url(POSTGRESQL.direct));
          try (FencedDataSource bypass = client.fence(pool);
              Connection bare = bypass.getConnection()) {
            for (int i = 0; i < 2; i++) {
              // If the write were sent, the trigger's refusal would be the error.
              var error = assertThrows(SQLException.class, () -> append(bare, order, 1));
              assertTrue(error.getMessage().contains("no gateway"), error.toString());
            }
          }
        });
  }

  @Test
  void commitWithinATextIsNotReportedAsRolledBack() throws Exception {
    underLock(
        POSTGRESQL,
        "",
        db -> {
          db.setAutoCommit(false);
          send(db, insert + "; commit");
          port.dropConnections();
          client.simulateLoss(guard.name());
          assertEquals(Outcome.UNKNOWN, Outcome.of(assertThrows(SQLException.class, db::commit)));
          assertEquals(List.of(1L), POSTGRESQL.ledger(order));
        });
  }

  private interface Work {
    void run(Connection connection) throws Exception;
  }

  /** Runs work on a connection that has shown in an earlier loan that it reaches a gateway. */
  private void underLock(Database database, String options, Work work) throws Exception {
    port = new Forwarder(Integer.parseInt(database.url().split("[:/]")[5]));
    var pool = database.pool(1);
    pool.setJdbcUrl(database.url(port.port()) + options);
    fenced = client.fence(pool);
    guard.call(() -> {
      try (Connection db = fenced.getConnection()) {
        numbers(db, "select 1");
      }
      try (Connection db = fenced.getConnection()) {
        work.run(db);
      }
      return null;
    });
  }

  private static List<Object> transcript(Connection db) throws Exception {
    List<Object> seen = new ArrayList<>();
    Statement plain = db.createStatement();
    plain.execute("create temp table t (n serial, a text, b bytea, c timestamp, check (a <> ''))");
    String two = "insert into t (a) values ('x'), ({fn ucase('y')}) -- two rows";
    PreparedStatement prepared =
        db.prepareStatement(
            "insert into t (a, b, c) values (?, ?, ?)", new String[] {"n", "a", "c"});
    observe(seen, prepared, prepared::executeUpdate);
    for (int i = 0; i < ROUNDS; i++) {
      byte[] bytes = {1};
      Timestamp time = new Timestamp(i);
      prepared.setString(1, i == 1 ? "" : i == 2 ? null : "it's " + i);
      prepared.setBytes(2, bytes);
      prepared.setTimestamp(3, time);
      bytes[0] = 2;
      time.setTime(-1);
      observe(seen, prepared, prepared::executeUpdate);
      observe(seen, plain, () -> plain.execute(two, Statement.RETURN_GENERATED_KEYS));
    }
    prepared.setCharacterStream(1, new StringReader("a stream"), 8);
    observe(seen, prepared, prepared::execute);
    prepared.clearParameters();
    observe(seen, prepared, prepared::execute);
    observe(seen, prepared, () -> prepared.execute(two));
    plain.execute("alter table t add d int");
    observe(seen, plain, () -> plain.execute(two, Statement.RETURN_GENERATED_KEYS));
    PreparedStatement all = db.prepareStatement("select * from t where false");
    for (int i = 0; i < ROUNDS; i++) {
      observe(seen, all, all::execute);
    }
    plain.execute("alter table t add e int");
    observe(seen, all, all::execute);
    ResultSet earlier = plain.executeQuery("select 1");
    observe(seen, plain, () -> plain.executeLargeUpdate(two));
    seen.add(earlier.isClosed());
    observe(
        seen, plain, () -> plain.executeUpdate("delete from t where false", new String[] {"n"}));
    for (String text :
        List.of(
            "update t set d = 1",
            "update t set d = 2 returning d",
            "delete from t where a = '?'",
            "update t set set set",
            "update t set d = 'bulk1.csv'",
            "delete from t " + "x".repeat(70) + " where false",
            "select n, a, b::text, c from t order by n")) {
      observe(seen, plain, () -> plain.execute(text));
    }
    plain.close();
    observe(seen, plain, () -> plain.execute(two));
    return seen;
  }

  private static void observe(List<Object> seen, Statement statement, Callable<?> call)
      throws Exception {
    try {
      Collections.addAll(
          seen, call.call(), statement.getUpdateCount(), statement.getLargeUpdateCount());
      for (ResultSet rows :
          new ResultSet[] {statement.getResultSet(), statement.getGeneratedKeys()}) {
        seen.add(rows == null ? null : rows.getStatement() == statement);
        while (rows != null && rows.next()) {
          for (int i = 1; i <= rows.getMetaData().getColumnCount(); i++) {
            seen.add(rows.getMetaData().getColumnLabel(i) + "=" + rows.getObject(i));
          }
        }
      }
      Collections.addAll(
          seen,
          "" + statement.getWarnings(),
          statement.getMoreResults(),
          statement.getUpdateCount());
    } catch (SQLException e) {
      seen.add(e.getClass() + e.getSQLState() + e.getMessage().lines().findFirst());
    }
  }
}
