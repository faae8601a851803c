package lockd;

import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.junit.jupiter.params.provider.ValueSource;

/**
 * Runs the programs for wrapped pools in lockd/client/contract, on a table without a guard rule.
 */
@SuppressWarnings("try")
@ParameterizedClass
@EnumSource(Database.class)
class PoolContractTest {
  private static final String COUNT = System.getenv().getOrDefault("CONTRACT_PROGRAMS", "40");

  /** Roughly the number of starts and ends of the driver's calls for one fenced statement. */
  private static final int INTERRUPTION_POINTS = 30;

  private final Lockd client = Cell.shared().connect();

  /** Holds the outer lock, so that a program can keep the cell's notices from that lock alone. */
  private final Lockd holder = Cell.shared().connect();

  private final Tracer tracer = new Tracer();
  private final Database database;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;
  private final HikariDataSource direct;

  PoolContractTest(Database database) throws Exception {
    this.database = database;
    pool = database.pool(2);
    direct = database.pool(2);
    direct.setJdbcUrl(database.url(database.direct));
    pool.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    direct.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    fenced = client.fence(tracer.wrap(DataSource.class, pool));
  }

  @AfterEach
  void close() {
    pool.close();
    direct.close();
    client.close();
    holder.close();
  }

  @ParameterizedTest
  @ValueSource(strings = {"pool-scenarios.txt", "block-scenarios.txt"})
  void scenariosHaveTheirExpectedResults(String table) throws Exception {
    for (String[] row : ContractTest.scenarios(table, database)) {
      Run run = new Run(fenced, row[2]);
      assertTrue(ContractTest.accepts(row[3], List.of(run.ending)), row[0] + ": " + run.error);
      assertTrue(ContractTest.accepts(row[4], run.records), row[0] + ": " + run.records);
      assertTrue(ContractTest.accepts(row[5], run.rows()), row[0] + ": " + run.rows());
    }
  }

  @Test
  @Timeout(value = 2, unit = TimeUnit.HOURS)
  void randomProgramsCommitNothingAfterTheSuccessorsAdmission() throws Exception {
    for (String line : ContractTest.programs(COUNT, "--pool")) {
      Run plain = new Run(direct, line.split(" \\| ")[1]);
      Run run = new Run(fenced, line.split(" \\| ")[1]);
      String story = line + ": " + run.error;
      assertEquals(plain.atLoss, run.atLoss, story);
      if (run.atLoss == null) {
        assertEquals(plain.ending, run.ending, story);
        assertEquals(plain.note(), run.note(), story);
      } else {
        assertEquals(run.atLoss.rows(), run.note().rows(), story);
        assertFalse(
            run.records.stream().skip(run.atLoss.records().size()).anyMatch("ok"::equals), story);
      }
      assertEquals(run.unrelated, run.rows().stream().filter(it -> it > 100).toList(), story);
      if (run.error != null && !run.note().rows().isEmpty()) {
        assertNotEquals(Outcome.ROLLED_BACK, Outcome.of(run.error), story);
      }
    }
  }

  /** A program's records, and its own committed rows. */
  private record Note(List<String> records, List<Long> rows) {}

  private interface Work {
    void run(Connection db) throws SQLException;
  }

  private final class Run {
    private DataSource source;
    private final long base = Interpreter.newRange();
    private final String name = "job/" + base;
    private final Deque<String> steps = new ArrayDeque<>();
    private final List<String> records = new ArrayList<>();
    private final List<Long> unrelated = new ArrayList<>();
    private Connection transaction;
    private String ending = "ok";
    private SQLException error;
    private Note atLoss;

    /** The lock of the last block that has ended before its work. */
    private String ended;

    Run(DataSource source, String program) throws Exception {
      this.source = source;
      steps.addAll(program.equals("-") ? List.of() : List.of(program.split(" ")));
      Guard outer = holder.exclusive(name).acquire();
      // While this thread has the holder's monitor, the holder cannot hear from the cell.
      synchronized (holder.engine) {
        try {
          client
              .withContext(client.threadLocks().only(outer.binding.lent()), this::runSteps)
              .call();
        } catch (IOException _) {
          ending = "raised";
        } catch (SQLException e) {
          ending = "failed";
          error = e;
        }
      }
      outer.discard();
    }

    private Void runSteps() throws Exception {
      for (String step = steps.poll(); step != null && !step.equals(")"); step = steps.poll()) {
        String[] parts = step.split(":");
        runStep(parts[0], parts[parts.length - 1].split(","));
      }
      return null;
    }

    private void runStep(String kind, String[] rows) throws Exception {
      switch (kind) {
        case "put", "batch" -> use(db -> put(db, rows));
        case "reuse" ->
            use(db -> Interpreter.putWithOneObject(database, db, "unguarded", base, rows));
        case "try" -> {
          try {
            use(db -> put(db, rows));
            records.add("ok");
          } catch (SQLException _) {
            records.add("failed");
          }
        }
        case "read" -> use(db -> records.add("" + select(db, 100).size()));
        case "ddl" ->
            use(db -> {
              try (var statement = db.createStatement()) {
                statement.execute("create table if not exists made (id int)");
              }
            });
        case "tx(", "abort(" -> runTransaction(kind.equals("tx("));
        case "keep(", "undo(" -> {
          Savepoint savepoint = transaction.setSavepoint();
          runSteps();
          use(
              kind.equals("keep(")
                  ? db -> db.releaseSavepoint(savepoint)
                  : db -> db.rollback(savepoint));
        }
        case "nest(" -> under(name + "/" + steps.size(), this::runSteps);
        case "after(", "afterfail(", "afterloss(", "afterlend(" -> outliveBlock(kind).call();
        case "empty(" -> onNewThread(this::runSteps);
        case "unlocked(" -> client.withoutLocks(this::runSteps);
        case "lax(" -> {
          source = fenced.strict(false);
          try {
            runSteps();
          } finally {
            source = fenced;
          }
        }
        case "forget" -> onNewThread(() -> assertHasNoLock(rows));
        case "outlive" -> inheritFromBlock(() -> assertHasNoLock(rows)).call();
        case "audit" ->
            onNewThread(client.withoutLocks(() -> inheritFromBlock(() -> putUnrelated(rows))));
        case "retake(" -> under(ended, this::runSteps);
        case "interrupt" -> {
          int point = Integer.parseInt(rows[0]) * INTERRUPTION_POINTS / 100;
          use(db -> tracer.interrupt(point, db, "update unguarded set n = 0 where id = -1"));
        }
        case "other" -> spawn(() -> under(name + "/other", () -> putUnrelated(rows))).get();
        case "bare" -> onNewThread(() -> client.withoutLocks(() -> putUnrelated(rows)));
        case "free" -> client.withoutLocks(() -> putUnrelated(rows));
        case "lose", "stale" -> lose(kind.equals("lose"));
        case "raise" -> throw new IOException("the program's own error");
        default -> throw new AssertionError("unknown step " + kind);
      }
    }

    private void onNewThread(Callable<?> work) throws Exception {
      try {
        spawn(work).get();
      } catch (ExecutionException e) {
        throw e.getCause() instanceof Exception cause ? cause : e;
      }
    }

    private Callable<?> inheritFromBlock(Callable<?> task) throws Exception {
      return under(name + "/ended", () -> client.inherit(task));
    }

    private Void assertHasNoLock(String[] rows) throws SQLException {
      if (source != direct) {
        try (Connection db = source.getConnection()) {
          NoLockTest.assertNoLock(() -> put(db, rows));
          NoLockTest.assertNoLock(() -> select(db, 100));
        }
      }
      return null;
    }

    /** Returns the following steps as a task from a block that has ended in the given way. */
    private Callable<Void> outliveBlock(String kind) throws Exception {
      ended = name + "/" + steps.size();
      List<Callable<Void>> tasks = new ArrayList<>();
      Guard guard = client.exclusive(ended).acquire();
      try (guard) {
        guard.call(() -> {
          Callable<Void> task = this::runSteps;
          tasks.add(kind.equals("afterlend(") ? client.lend(task) : client.inherit(task));
          if (kind.equals("afterfail(")) {
            throw new IOException("the block's own error");
          }
          return kind.equals("afterloss(") && client.simulateLoss(ended);
        });
      } catch (IOException | LockLostException e) {
        assertTrue(kind.equals("afterfail(") || kind.equals("afterloss("), e.toString());
      }
      return tasks.get(0);
    }

    private void runTransaction(boolean commits) throws Exception {
      try (Connection db = source.getConnection()) {
        transaction = db;
        db.setAutoCommit(false);
        runSteps();
        if (commits && source == direct) {
          // lockd reports the commit of an aborted transaction, which pgjdbc passes in silence.
          send(db, "select 2");
        }
        use(commits ? Connection::commit : Connection::rollback);
      } finally {
        transaction = null;
      }
    }

    private void lose(boolean isKnown) throws Exception {
      if (source != direct) {
        if (isKnown) {
          holder.simulateLoss(name);
        } else {
          Cell.shared().breakNow(name);
        }
        spawn(() -> under(name, () -> read(fenced, 0))).get();
      }
      atLoss = note();
    }

    private <T> T under(String lock, Callable<T> work) throws Exception {
      try (Guard guard = source != direct ? client.exclusive(lock).acquire() : null) {
        return work.call();
      }
    }

    private void use(Work work) throws SQLException {
      try (Connection own = transaction == null ? source.getConnection() : null) {
        work.run(own == null ? transaction : own);
      }
    }

    private boolean putUnrelated(String[] rows) {
      try (Connection db = source.getConnection()) {
        put(db, rows);
        return unrelated.add(Long.valueOf(rows[0]));
      } catch (SQLException e) {
        throw new AssertionError("unrelated work has failed", e);
      }
    }

    private void put(Connection db, String[] rows) throws SQLException {
      Stream<String> values = Stream.of(rows).map(row -> "(" + base + " + " + row + ")");
      send(db, "insert into unguarded (id) values " + values.collect(Collectors.joining(", ")));
    }

    private Note note() throws SQLException {
      return new Note(List.copyOf(records), read(direct, 100));
    }

    private List<Long> rows() throws SQLException {
      return read(direct, 1000);
    }

    private List<Long> read(DataSource from, int below) throws SQLException {
      try (Connection db = from.getConnection()) {
        return select(db, below);
      }
    }

    private List<Long> select(Connection db, int below) throws SQLException {
      String sql = "select id - %1$d from unguarded where id > %1$d and id < %2$d order by id";
      return numbers(db, sql.formatted(base, base + below));
    }
  }
}
