package lockd;

import static lockd.Database.append;
import static lockd.FenceRefusal.NO_TICKET;
import static lockd.FenceRefusal.STALE;
import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinPool;
import java.util.function.Supplier;
import lockd.shedlock.LockdLockProvider;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

class ShedLockTest {
  private static final Duration LONG = Duration.ofHours(1);

  private final Lockd client = Cell.shared().connect();
  private final LockProvider provider = new LockdLockProvider(client, "orders/");
  private final LockingTaskExecutor executor = new DefaultLockingTaskExecutor(provider);
  private final FencedDataSource fenced = client.fence(Database.POSTGRESQL.pool(1));
  private final int order = Database.newOrder();

  ShedLockTest() throws Exception {}

  @AfterEach
  void close() throws IOException {
    fenced.close();
    client.close();
  }

  @Test
  void taskWritesUnderItsLockAndOthersAreSkipped() throws Throwable {
    run(
        configuration(LONG, Duration.ZERO),
        () -> {
          append(fenced, order, 1);
          assertFalse(isFree());
        });
    assertTrue(isFree());
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void lockAtLeastForKeepsTheLockButNotTheTicket() throws Throwable {
    run(configuration(LONG, LONG), () -> append(fenced, order, 1));
    assertEquals(Optional.empty(), provider.lock(configuration(LONG, Duration.ZERO)));
    assertFalse(isFree());
    assertHasNoTicket();
    client.close();
    try (Lockd next = Cell.shared().connect()) {
      assertTrue(next.exclusive("orders/" + order).tryAcquire().isPresent());
    }
  }

  @Test
  void lockAtLeastForEnds() throws Throwable {
    LockConfiguration configuration = configuration(LONG, Duration.ofMillis(700));
    run(configuration, () -> {});
    until(this::isFree);
    assertFalse(Instant.now().plusMillis(5).isBefore(configuration.getLockAtLeastUntil()));
  }

  @Test
  void lockAtMostForTakesTheLockFromARunningTask() throws Throwable {
    run(
        configuration(Duration.ofMillis(300), Duration.ZERO),
        () -> {
          until(this::isFree);
          SQLException error = assertThrows(SQLException.class, () -> append(fenced, order, 0));
          assertEquals(Optional.of(STALE), FenceRefusal.of(error));
          assertTrue(error.getMessage().contains("lockAtMostFor"), error.getMessage());
          assertEquals(
              LockLostException.Reason.HELD_TOO_LONG,
              ((LockLostException) error.getCause()).reason());
          assertThrows(
              LockExtender.LockCanNotBeExtendedException.class,
              () -> LockExtender.extendActiveLock(LONG, Duration.ZERO));
        });
    // The scheduler's thread is usable for the next run.
    run(configuration(LONG, Duration.ZERO), () -> append(fenced, order, 1));
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void extendReplacesBothTimes() throws Throwable {
    LockConfiguration configuration = configuration(Duration.ofSeconds(3), Duration.ZERO);
    run(
        configuration,
        () -> {
          LockExtender.extendActiveLock(LONG, LONG);
          until(() -> Instant.now().minusMillis(300).isAfter(configuration.getLockAtMostUntil()));
          append(fenced, order, 1);
        });
    assertFalse(isFree());
  }

  @Test
  void lockAtLeastForOutlivesAClosedClient() throws Throwable {
    run(configuration(LONG, LONG), () -> {});
    client.close();
    try (Lockd next = Cell.shared().connect()) {
      assertFalse(isFree(next));
    }
  }

  @Test
  void lockAtLeastForOutlivesAKilledProcess() throws Exception {
    Cell cell = Cell.shared();
    try (Programs.Running job =
        Programs.start(
            cell.directory,
            Map.of("LOCKD_CONFIG", cell.config.toString()),
            Programs.java(System.getProperty("java.class.path")),
            WeeklyJob.class.getName(),
            "orders/" + order)) {
      job.await("running");
    }
    client.exclusive("orders/" + order).acquire().close();
    assertFalse(isFree());
  }

  @Test
  void lockAtLeastForEndsAfterARestart() throws Throwable {
    LockConfiguration configuration = configuration(LONG, Duration.ofSeconds(1));
    run(configuration, () -> {});
    client.close();
    try (Lockd next = Cell.shared().connect()) {
      until(() -> isFree(next));
    }
    assertFalse(Instant.now().plusMillis(5).isBefore(configuration.getLockAtLeastUntil()));
  }

  @Test
  void lockAtLeastForNeedsNoRightToQuery() throws Throwable {
    Cell cell = Cell.shared();
    String name = "jobs-" + order;
    Programs.run(
        Programs.program("lockd"),
        List.of("client", "add", cell.directory, name, "--lock=orders/%", "--read=other/%"));
    Lockd.Builder narrow = cell.builder().config(cell.directory.resolve(name + "/client.toml"));
    try (Lockd first = narrow.connect()) {
      lock(first, LONG).orElseThrow().unlock();
    }
    try (Lockd next = narrow.connect()) {
      assertFalse(isFree(next));
    }
  }

  @Test
  void extendCanShortenLockAtLeastFor() throws Throwable {
    run(configuration(LONG, LONG), () -> LockExtender.extendActiveLock(LONG, Duration.ZERO));
    assertTrue(isFree());
  }

  @Test
  void closingTheClientLeavesARunningTaskItsLock() throws Throwable {
    try (Lockd next = Cell.shared().connect()) {
      Guard ordinary = client.exclusive("ordinary/" + order).acquire().detach();
      run(
          configuration(LONG, Duration.ZERO),
          () -> {
            client.close();
            assertFalse(ordinary.isHeld());
            assertTrue(next.exclusive(ordinary.name()).tryAcquire().isPresent());
            assertFalse(isFree(next));
            append(fenced, order, 1);
          });
      assertTrue(isFree(next));
    }
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void methodThatTakesALockItselfHasItsTicket() throws Exception {
    SimpleLock lock = lock(client, Duration.ZERO).orElseThrow();
    append(fenced, order, 1);
    lock.unlock();
    assertHasNoTicket();
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void decoratedProviderLeavesTheTaskItsTicket() throws Throwable {
    LockProvider timed =
        wanted -> {
          List<Optional<SimpleLock>> result = new ArrayList<>();
          Runnable measured = () -> result.add(provider.lock(wanted));
          measured.run();
          return result.get(0);
        };
    LockingTaskExecutor.Task task = () -> append(fenced, order, 1);
    new DefaultLockingTaskExecutor(timed).executeWithLock(task, configuration(LONG, Duration.ZERO));
    SimpleLock lock = timed.lock(configuration(LONG, Duration.ZERO)).orElseThrow();
    append(fenced, order, 2);
    lock.unlock();
    assertEquals(List.of(1L, 2L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void helperThatTakesSeveralLocksLeavesItsCallerTheTickets() throws Exception {
    Supplier<Boolean> helper =
        () -> {
          boolean hasAll = true;
          for (String name : List.of("" + order, "second-" + order)) {
            hasAll &=
                provider
                    .lock(new LockConfiguration(Instant.now(), name, LONG, Duration.ZERO))
                    .isPresent();
          }
          return hasAll;
        };
    assertTrue(helper.get());
    append(fenced, order, 1);
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void voidHelperLeavesItsCallerTheTicket() throws Exception {
    Runnable helper = () -> lock(client, Duration.ZERO);
    helper.run();
    append(fenced, order, 1);
    append(fenced, order, 2);
    client.simulateLoss("orders/" + order);
    assertIsStale();
    assertEquals(List.of(1L, 2L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void lockThatIsLeftToExpireFailsItsThreadUntilItIsDetached() throws Throwable {
    List<SimpleLock> left = new ArrayList<>();
    Runnable remind = () -> left.add(lock(client, Duration.ZERO).orElseThrow());
    remind.run();
    left.get(0).extend(Duration.ZERO, Duration.ZERO);
    until(this::isFree);
    assertIsStale();
    LockdLockProvider.guard(left.get(0)).detach();
    assertHasNoTicket();
    run(configuration(LONG, Duration.ZERO), () -> append(fenced, order, 1));
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void methodThatOutlastsItsOwnLockIsRefused() throws Exception {
    SimpleLock lock = provider.lock(configuration(LONG, Duration.ZERO)).orElseThrow();
    lock.extend(Duration.ofMillis(1), Duration.ZERO);
    until(() -> !LockdLockProvider.guard(lock).isHeld());
    assertIsStale();
  }

  @Test
  void threadKeepsTheTicketUntilDetach() throws Exception {
    List<SimpleLock> locks = new ArrayList<>();
    handleRequest(locks);
    append(fenced, order, 2);
    client.simulateLoss("orders/" + order);
    assertIsStale();
    LockdLockProvider.guard(locks.get(0)).detach();
    handleRequest(locks);
    LockdLockProvider.guard(locks.get(1)).detach();
    assertHasNoTicket();
    assertEquals(List.of(1L, 2L, 1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void staleRunThatRequestsItsLockAgainStaysRefused() throws Exception {
    client.withoutLocks(() -> {
      lock(client, Duration.ZERO).orElseThrow();
      client.simulateLoss("orders/" + order);
      SimpleLock again = lock(client, Duration.ZERO).orElseThrow();
      assertIsStale();
      again.unlock();
      assertIsStale();
    });
  }

  @Test
  void nextRunOnAForkJoinThreadLeavesAStaleRunItsTicket() throws Exception {
    Runnable nextRun = () -> lock(client, Duration.ZERO).orElseThrow().unlock();
    Runnable staleRun =
        () -> {
          lock(client, Duration.ZERO).orElseThrow();
          client.simulateLoss("orders/" + order);
          // The pool makes this call if the stale run waits for a future.
          nextRun.run();
          assertIsStale();
        };
    ForkJoinPool pool = new ForkJoinPool(1);
    CompletableFuture.runAsync(staleRun, pool).whenComplete((none, error) -> pool.shutdown()).get();
  }

  @Test
  void lockThatIsHandedToAWorkerStaysWithItsThreadUntilItIsDetached() throws Exception {
    List<SimpleLock> handed = new ArrayList<>();
    handleRequest(handed);
    append(fenced, order, 2);
    Guard guard = LockdLockProvider.guard(handed.get(0)).detach();
    // The second request finds the lock taken.
    handleRequest(handed);
    Callable<Void> work =
        () -> {
          append(fenced, order, 3);
          return null;
        };
    spawn(() -> guard.call(work)).get();
    handed.get(0).unlock();
    assertHasNoTicket();
    assertEquals(List.of(1L, 2L, 3L), Database.POSTGRESQL.ledger(order));
  }

  /** Takes a lock for a week, and runs until it is killed. */
  static final class WeeklyJob {
    public static void main(String[] arguments) throws Exception {
      Duration week = Duration.ofDays(7);
      Lockd own = Lockd.builder().ttl(Duration.ofSeconds(4)).timeout(LONG).connect();
      new LockdLockProvider(own)
          .lock(new LockConfiguration(Instant.now(), arguments[0], week, week));
      System.out.println("running");
      System.in.read();
    }
  }

  private void handleRequest(List<SimpleLock> handed) throws SQLException {
    Optional<SimpleLock> lock = provider.lock(configuration(LONG, Duration.ZERO));
    if (lock.isPresent()) {
      append(fenced, order, 1);
      handed.add(lock.get());
    } else {
      assertHasNoTicket();
    }
  }

  private void assertIsStale() {
    var error = assertThrows(SQLException.class, () -> append(fenced, order, 0));
    assertEquals(Optional.of(STALE), FenceRefusal.of(error));
  }

  private void assertHasNoTicket() {
    NoLockTest.assertNoLock(() -> append(fenced, order, 0));
    var error = assertThrows(SQLException.class, () -> append(fenced.strict(false), order, 0));
    assertEquals(Optional.of(NO_TICKET), FenceRefusal.of(error));
  }

  private Optional<SimpleLock> lock(Lockd instance, Duration atLeast) {
    Duration atMost = atLeast.plus(LONG);
    return new LockdLockProvider(instance, "orders/").lock(configuration(atMost, atLeast));
  }

  private boolean isFree(Lockd instance) {
    Optional<SimpleLock> lock = lock(instance, Duration.ZERO);
    lock.ifPresent(SimpleLock::unlock);
    return lock.isPresent();
  }

  private void run(LockConfiguration configuration, LockingTaskExecutor.Task task)
      throws Throwable {
    LockingTaskExecutor.TaskWithResult<Void> call =
        () -> {
          task.call();
          return null;
        };
    assertTrue(executor.executeWithLock(call, configuration).wasExecuted());
  }

  private LockConfiguration configuration(Duration atMost, Duration atLeast) {
    return new LockConfiguration(Instant.now(), "" + order, atMost, atLeast);
  }

  private boolean isFree() throws Exception {
    Optional<SimpleLock> lock =
        spawn(() -> provider.lock(configuration(LONG, Duration.ZERO))).get();
    lock.ifPresent(SimpleLock::unlock);
    return lock.isPresent();
  }
}
