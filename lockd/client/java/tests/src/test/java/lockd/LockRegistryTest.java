package lockd;

import static lockd.FenceRefusal.NO_TICKET;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.Lock;
import lockd.integration.LockdLockRegistry;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.core.type.classreading.SimpleMetadataReaderFactory;
import org.springframework.dao.DataAccessException;
import org.springframework.dao.TransientDataAccessException;
import org.springframework.integration.leader.AbstractCandidate;
import org.springframework.integration.leader.Candidate;
import org.springframework.integration.leader.Context;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

class LockRegistryTest {
  private final Lockd client = Cell.shared().connect();
  private final LockdLockRegistry registry = new LockdLockRegistry(client, "orders/");
  private final int order = Database.newOrder();

  LockRegistryTest() throws Exception {}

  @AfterEach
  void close() {
    client.close();
  }

  /** A release of Spring that fails here cannot start an application, so it is not supported. */
  @Test
  void springCanScanTheClassFilesOfThisJavaRelease() throws Exception {
    String name = LockdLockRegistry.class.getName();
    var reader = new SimpleMetadataReaderFactory().getMetadataReader(name);
    assertEquals(name, reader.getClassMetadata().getClassName());
  }

  @Test
  void executeLockedIsReentrantAndExcludesOtherThreads() throws Exception {
    Callable<Integer> rival = () -> registry.executeLocked(order, Duration.ofMillis(20), () -> 1);
    registry.executeLocked(
        order,
        () -> {
          assertEquals(2, registry.executeLocked("" + order, () -> 2));
          var error = assertThrows(ExecutionException.class, spawn(rival)::get);
          assertInstanceOf(TimeoutException.class, error.getCause());
        });
    assertEquals(1, spawn(rival).get());
  }

  @ParameterizedTest
  @EnumSource(Database.class)
  void lockInsideASpringTransactionIsHeldUntilTheCommit(Database database) throws Exception {
    try (FencedDataSource fenced = client.fence(database.pool(1))) {
      JdbcTemplate jdbc = new JdbcTemplate(fenced);
      String insert = "insert into writes (id, token) values (?, ?)";
      Lock lock = registry.obtain(order);
      new TransactionTemplate(new DataSourceTransactionManager(fenced))
          .executeWithoutResult(status -> {
            lock.lock();
            jdbc.update(insert, order, 1);
            lock.unlock();
            assertFalse(CompletableFuture.supplyAsync(lock::tryLock).join());
          });
      NoLockTest.assertNoLock(() -> jdbc.update(insert, order, 0));
      var error =
          assertThrows(
              DataAccessException.class,
              () -> client.withoutLocks(() -> jdbc.update(insert, order, 0)));
      assertEquals(Optional.of(NO_TICKET), FenceRefusal.of(error));
      assertFalse(error instanceof TransientDataAccessException, error.toString());
      assertTrue(spawn(() -> lock.tryLock(1, TimeUnit.MINUTES)).get());
      assertEquals(List.of(1L), database.ledger(order));
    }
  }

  @Test
  void leaderInitiatorNoticesALossAndLeadsAgain() throws Exception {
    BlockingQueue<String> events = new LinkedBlockingQueue<>();
    Candidate candidate =
        new AbstractCandidate("one", "" + order) {
          @Override
          public void onGranted(Context context) {
            events.add("granted");
          }

          @Override
          public void onRevoked(Context context) {
            events.add("revoked");
          }
        };
    LockRegistryLeaderInitiator initiator = new LockRegistryLeaderInitiator(registry, candidate);
    initiator.setHeartBeatMillis(50);
    initiator.start();
    try {
      assertEquals("granted", events.take());
      Cell.shared().breakNow("orders/" + order);
      assertEquals(List.of("revoked", "granted"), List.of(events.take(), events.take()));
    } finally {
      initiator.stop();
    }
    assertTrue(registry.obtain(order).tryLock(1, TimeUnit.MINUTES));
  }

  @Test
  void closingTheClientLeavesRunningWorkItsLock() throws Exception {
    try (Lockd other = Cell.shared().connect()) {
      LockRequest rival = other.exclusive("orders/" + order);
      registry.executeLocked(
          order,
          () -> {
            client.close();
            assertEquals(Optional.empty(), rival.tryAcquire());
          });
      assertTrue(rival.tryAcquire().isPresent());
    }
  }

  @Test
  void keyWithoutAStableNameIsRefused() {
    assertThrows(IllegalArgumentException.class, () -> registry.obtain(new Object()));
  }
}
