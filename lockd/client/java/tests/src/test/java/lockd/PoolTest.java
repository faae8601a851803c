package lockd;

import static lockd.Database.append;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BooleanSupplier;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;

/**
 * Eight workers share a HikariCP pool of two connections, their locks are broken at random, and
 * other requests write without a lock. {@code LOCKD_POOL_WRITES} sets the number of writes.
 */
@ParameterizedClass
@EnumSource(Database.class)
class PoolTest {
  private static final int WRITES =
      Integer.parseInt(System.getenv().getOrDefault("LOCKD_POOL_WRITES", "200"));
  private static final int WORKERS = 8;

  /** A short run needs a high rate to see breaks at all. Each one starts a process. */
  private static final double BREAK_RATE = WRITES > 1000 ? 0.01 : 0.1;

  /** The token that a request without a lock writes. */
  private static final long NO_LOCK = 0;

  private record Audit(int stale, int unlocked) {}

  private final List<Integer> orders = Stream.generate(Database::newOrder).limit(3).toList();
  private final Map<Integer, Long> newest = new ConcurrentHashMap<>();
  private final AtomicInteger written = new AtomicInteger();
  private final AtomicInteger broken = new AtomicInteger();
  private final AtomicInteger refused = new AtomicInteger();
  private final AtomicInteger withoutLock = new AtomicInteger();
  private final Lockd client = Cell.shared().connect();
  private final Database database;
  private final HikariDataSource pool;
  private String table = "writes";

  PoolTest(Database database) throws Exception {
    this.database = database;
    this.pool = database.pool(2);
  }

  @AfterEach
  void close() {
    pool.close();
    client.close();
  }

  @Test
  @Timeout(value = 1, unit = TimeUnit.HOURS)
  void fencedDataSourceLetsNoStaleOrUnlockedWriteThrough() throws Exception {
    runUntil(client.fence(pool), () -> written.get() >= WRITES && refused.get() >= 4);
    Audit audit = audit();
    System.out.printf(
        "%s: %s writes, %s broken locks, %s refused holders, %s tries without a lock: %s%n",
        database, written, broken, refused, withoutLock, audit);
    assertEquals(new Audit(0, 0), audit);
    assertTrue(withoutLock.get() > 0);
    int entries = 0;
    for (int order : orders) {
      entries += database.ledger(table, order).size();
    }
    assertTrue(entries >= written.get());
  }

  @Test
  void plainPoolWithoutAGuardRuleLetsBothThrough() throws Exception {
    table = "plain_writes";
    for (Audit audit = audit(); audit.stale() == 0 || audit.unlocked() == 0; audit = audit()) {
      int enough = broken.get() + 4;
      runUntil(pool, () -> broken.get() >= enough);
    }
  }

  private void runUntil(DataSource source, BooleanSupplier isDone) throws Exception {
    AtomicBoolean hasEnded = new AtomicBoolean();
    List<Future<?>> threads = new ArrayList<>();
    for (int i = 0; i <= WORKERS; i++) {
      boolean locks = i < WORKERS;
      threads.add(
          spawn(() -> {
            try {
              while (!isDone.getAsBoolean() && !hasEnded.get()) {
                int order = orders.get(ThreadLocalRandom.current().nextInt(orders.size()));
                if (locks) {
                  writeUnderLock(source, order);
                } else {
                  writeWithoutLock(source, order);
                }
              }
              return null;
            } finally {
              hasEnded.set(true);
            }
          }));
    }
    for (Future<?> thread : threads) {
      thread.get();
    }
  }

  private void writeUnderLock(DataSource source, int order) throws Exception {
    ThreadLocalRandom random = ThreadLocalRandom.current();
    int breaksAfter = random.nextDouble() < BREAK_RATE ? random.nextInt(2) : -1;
    try (Guard guard = client.exclusive("orders/" + order).acquire()) {
      if (random.nextBoolean()) {
        for (int i = 0; i < 2; i++) {
          stallIf(i == breaksAfter, guard, order);
          appendAlone(source, order, guard.token());
          written.incrementAndGet();
          newest.merge(order, guard.token(), Math::max);
        }
        return;
      }
      try (Connection db = source.getConnection()) {
        db.setAutoCommit(false);
        for (int i = 0; i < 2; i++) {
          stallIf(i == breaksAfter, guard, order);
          append(db, table, order, guard.token());
        }
        db.commit();
        written.addAndGet(2);
        newest.merge(order, guard.token(), Math::max);
      }
    } catch (SQLException | LockLostException e) {
      // Behind the fenced data source, a holder whose lock was left alone must never fail.
      if (source != pool && breaksAfter < 0) {
        throw e;
      }
      refused.incrementAndGet();
    }
  }

  private void appendAlone(DataSource source, int order, long token) throws SQLException {
    try (Connection db = source.getConnection()) {
      append(db, table, order, token);
    }
  }

  /** Loses the lock and lets a successor write, unless that one cannot get a connection. */
  private void stallIf(boolean stalls, Guard guard, int order) throws Exception {
    if (stalls) {
      Cell.shared().breakNow(guard.name());
      broken.incrementAndGet();
      for (int turn = 0; turn < 50 && newest.getOrDefault(order, 0L) <= guard.token(); turn++) {
        Thread.sleep(10);
      }
    }
  }

  private void writeWithoutLock(DataSource source, int order) throws InterruptedException {
    try {
      client.withoutLocks(() -> appendAlone(source, order, NO_LOCK));
    } catch (SQLException _) {
      // Ignore the refusal: the audit of the ledger later counts the writes that were not refused.
    }
    withoutLock.incrementAndGet();
    Thread.sleep(5);
  }

  /** A write is stale if a higher token precedes it in the ledger. */
  private Audit audit() throws SQLException {
    int stale = 0;
    int unlocked = 0;
    for (int order : orders) {
      long highest = NO_LOCK;
      for (long token : database.ledger(table, order)) {
        unlocked += token == NO_LOCK ? 1 : 0;
        stale += token != NO_LOCK && token < highest ? 1 : 0;
        highest = Math.max(highest, token);
      }
    }
    return new Audit(stale, unlocked);
  }
}
