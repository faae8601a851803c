package lockd;

import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;

/** Tests the code around a lock: work that outlives the block, and the pool's next borrower. */
@SuppressWarnings("try")
@ParameterizedClass
@EnumSource(Database.class)
class BlockTest {
  private final Lockd client = Cell.shared().connect();
  private final long base = Interpreter.newRange();
  private final String name = "job/" + base;
  private final LockRequest lock = client.exclusive(name);
  private final Tracer tracer = new Tracer();
  private final Warnings warnings = new Warnings();
  private final Database database;
  private final boolean isPostgres;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;

  BlockTest(Database database) throws Exception {
    this.database = database;
    isPostgres = database == Database.POSTGRESQL;
    pool = database.pool(1);
    fenced = client.fence(tracer.wrap(DataSource.class, pool));
  }

  @AfterEach
  void close() {
    warnings.close();
    pool.close();
    client.close();
  }

  @Test
  void inheritedTaskIsFencedInTheBlockAndIsOrdinaryWorkAfterIt() throws Exception {
    Callable<?> nested = () -> spawn(client.inherit(() -> put(2) | put(3))).get();
    Guard guard = client.withoutLocks(lock::acquire);
    spawn(client.inherit(() -> put(1))).get();
    Callable<?> late = client.withoutLocks(() -> guard.call(() -> client.inherit(nested)));
    guard.close();
    spawn(late).get();
    assertEquals(1, guard.fencedTransactions());
    assertEquals(List.of(1L, 2L, 3L), rows());
  }

  @Test
  void tasksOfAFormerLeaderAreRefused() throws Exception {
    Guard term = client.election(name).campaign("");
    spawn(client.inherit(() -> put(1))).get();
    Callable<?> late = client.inherit(() -> put(2));
    Callable<?> fromCall = spawn(() -> term.call(() -> client.inherit(() -> put(3)))).get();
    Callable<?> shared = client.withoutLocks(() -> client.inherit(() -> put(4)));
    term.close();
    assertFails("FN001", late::call);
    assertFails("FN001", fromCall::call);
    shared.call();
    assertEquals(List.of(1L, 4L), rows());
  }

  @Test
  void joinedTransactionKeepsTheLockAndItsDelayIsLogged() throws Exception {
    Semaphore hasJoined = new Semaphore(0);
    Semaphore mayCommit = new Semaphore(0);
    Callable<Void> work =
        () -> {
          try (Connection db = fenced.getConnection()) {
            db.setAutoCommit(false);
            send(db, insert(1));
            hasJoined.release();
            mayCommit.acquire();
            send(db, insert(2));
            db.commit();
            return null;
          }
        };
    Future<?> task;
    try (Guard guard = lock.acquire()) {
      task = spawn(client.inherit(work));
      hasJoined.acquire();
    }
    until(() -> !warnings.about(name + " is still held").isEmpty());
    assertTrue(lock.tryAcquire().isEmpty());
    mayCommit.release();
    task.get();
    lock.acquire().close();
    assertEquals(List.of(1L, 2L), rows());
  }

  @Test
  void lossThatOnlyTheReleaseFindsRefusesAnInheritedTask() throws Exception {
    try (Lockd holder = Cell.shared().connect()) {
      Guard guard = holder.exclusive(name).acquire();
      DataSource source = holder.fence(pool);
      Callable<?> late = holder.inherit(() -> put(source, 1));
      guard.detach();
      // While this thread has the holder's monitor, the holder cannot hear from the cell.
      synchronized (holder.engine) {
        Cell.shared().breakNow(name);
        // Unlike close, this sends the release without waiting for its answer.
        guard.hold.dropGuard();
      }
      assertFails("FN001", late::call);
    }
    assertEquals(List.of(), rows());
  }

  @Test
  void lockThatLingersAfterItsJobIsNotInherited() throws Exception {
    Duration minute = Duration.ofMinutes(1);
    client.withoutLocks(() -> {
      TimedLock run = TimedLock.tryAcquire(client, name, minute, minute).orElseThrow();
      Callable<?> late = client.inherit(() -> put(1));
      run.unlock();
      client.close();
      spawn(late).get();
      assertEquals(0, run.guard().fencedTransactions());
    });
  }

  @Test
  void newGrantRevivesNeitherARunningBlockNorAnotherTask() throws Exception {
    Guard lost = lock.acquire();
    Callable<?> stale = client.inherit(() -> put(1));
    Callable<?> retry =
        client.inherit(() -> {
          try (Guard next = lock.acquire()) {
            assertFails("FN001", stale::call);
            return put(2);
          }
        });
    client.simulateLoss(name);
    try (Guard next = lock.acquire()) {
      assertFails("FN001", () -> put(3));
    }
    assertThrows(LockLostException.class, lost::close);
    retry.call();
    assertEquals(List.of(2L), rows());
  }

  @Test
  void interruptionAtAnyCallLeavesTheConnectionInAutoCommitMode() throws Exception {
    List<Long> expected = new ArrayList<>();
    try (Connection db = fenced.getConnection()) {
      boolean wasInterrupted = true;
      for (int point = 0; wasInterrupted; point++) {
        try (Guard guard = lock.acquire()) {
          wasInterrupted = tracer.interrupt(point, db, "update unguarded set n = 0 where id = -1");
        }
        assertTrue(db.getAutoCommit(), "point " + point);
        lock.tryAcquire().orElseThrow().close();
        String insert = insert(point);
        client.withoutLocks(() -> send(db, insert));
        expected.add((long) point);
      }
      assertEquals(expected, rows());
    }
    assertTrue(expected.size() > 10);
  }

  @Test
  void interruptedThreadCompletesItsStatementAndKeepsItsStatus() throws Exception {
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      Thread.currentThread().interrupt();
      send(db, insert(1));
    }
    assertTrue(Thread.interrupted());
    assertEquals(List.of(1L), rows());
  }

  @Test
  void sessionEndsWhenItIsReturnedAfterALoss() throws Exception {
    String take =
        isPostgres ? "pg_try_advisory_lock(" + base + ")::int" : "get_lock('" + base + "', 0)";
    Guard guard = lock.acquire();
    try (Connection other = database.administrator()) {
      try (Connection db = fenced.getConnection()) {
        assertEquals(List.of(1L), numbers(db, "select " + take));
        client.simulateLoss(name);
        assertFails("FN001", () -> send(db, insert(1)));
        client.withoutLocks(() -> send(db, insert(2)));
        assertEquals(List.of(0L), numbers(other, "select " + take));
      }
      client.withoutLocks(() -> put(3));
      until(() -> numbers(other, "select " + take).equals(List.of(1L)));
    }
    assertThrows(LockLostException.class, guard::close);
    assertEquals(List.of(2L, 3L), rows());
  }

  @Test
  void sessionSurvivesARefusalWithoutALoss() throws Exception {
    long before = session();
    Callable<?> late;
    try (Guard guard = lock.acquire()) {
      late = client.lend(() -> put(1));
    }
    assertFails("FN001", late::call);
    assertEquals(before, session());
  }

  @Test
  void refusalsNameTheirRemedies() throws Exception {
    try (Connection db = fenced.getConnection()) {
      db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
      db.setAutoCommit(false);
      client.withoutLocks(() -> numbers(db, "select count(*) from unguarded"));
      try (Guard guard = lock.acquire()) {
        var error = assertFails("first read, or use READ COMMITTED", () -> send(db, insert(1)));
        assertEquals(FenceRefusal.MISPLACED, FenceRefusal.of(error).orElseThrow());
      }
    }
    try (Guard guard = lock.acquire();
        Connection db = fenced.getConnection()) {
      assertFails("login", () -> send(db, "begin; " + insert(2) + "; commit"));
      if (isPostgres) {
        String settings = "set transaction isolation level serializable; ";
        assertFails("login", () -> send(db, "do $$ begin commit; end $$"));
        assertFails("login", () -> send(db, settings + insert(3)));
      }
    }
    assertEquals(List.of(), rows());
  }

  @Test
  void indexOutsideATransactionIsRefusedOrReportedAsCommitted() throws Exception {
    Guard guard = lock.acquire();
    try (Connection db = fenced.getConnection()) {
      client.withoutLocks(() -> send(db, "create table t" + base + " (a int)"));
      String index = "create index " + (isPostgres ? "concurrently" : "i") + " on t" + base + "(a)";
      if (isPostgres) {
        assertFails("Guard.login", () -> send(db, index));
        String count = "select count(*) from pg_indexes where tablename = 't" + base + "'";
        assertEquals(List.of(0L), numbers(db, count));
        client.withoutLocks(() -> send(db, index));
        assertEquals(List.of(1L), numbers(db, count));
      } else {
        send(db, index);
      }
    }
    client.simulateLoss(name);
    assertEquals(
        isPostgres ? Outcome.ROLLED_BACK : Outcome.COMMITTED,
        Outcome.of(assertThrows(Exception.class, guard::close)));
  }

  private long session() throws SQLException {
    try (Connection db = pool.getConnection()) {
      return numbers(db, isPostgres ? "select pg_backend_pid()" : "select connection_id()").get(0);
    }
  }

  private String insert(int row) {
    return "insert into unguarded (id) values (" + (base + row) + ")";
  }

  private boolean put(int row) throws SQLException {
    return put(fenced, row);
  }

  private boolean put(DataSource source, int row) throws SQLException {
    try (Connection db = source.getConnection()) {
      return send(db, insert(row));
    }
  }

  private List<Long> rows() throws Exception {
    try (Connection db = database.administrator()) {
      String sql = "select id - %1$d from unguarded where id - %1$d between 0 and 999 order by id";
      return numbers(db, sql.formatted(base));
    }
  }

  private static Exception assertFails(String text, Executable call) {
    Exception error = assertThrows(Exception.class, call);
    assertTrue(error.getMessage().contains(text), error.toString());
    return error;
  }
}
