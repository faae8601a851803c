package lockd;

import static lockd.Database.append;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;

/** A lock belongs to its virtual thread, and not to the carrier that the thread shares. */
@ParameterizedClass
@EnumSource(Database.class)
class VirtualThreadsTest {
  private static final int HOLDERS = 50;

  private final ExecutorService threads = Executors.newVirtualThreadPerTaskExecutor();
  private final Lockd client = Cell.shared().connect();
  private final int order = Database.newOrder();
  private final Database database;
  private final HikariDataSource pool;
  private final FencedDataSource fenced;

  VirtualThreadsTest(Database database) throws Exception {
    this.database = database;
    this.pool = database.pool(1);
    this.fenced = client.fence(pool);
  }

  @AfterEach
  void close() {
    threads.shutdownNow();
    pool.close();
    client.close();
  }

  @Test
  void eachHolderPresentsOnlyItsOwnTicket() throws Exception {
    List<Callable<Void>> holders =
        Stream.generate(Database::newOrder)
            .limit(HOLDERS)
            .<Callable<Void>>map(own ->
                () -> {
                  try (Guard guard = client.exclusive("orders/" + own).acquire()) {
                    Thread.yield();
                    append(fenced, own, guard.token());
                    assertEquals(1, guard.fencedTransactions());
                  }
                  return null;
                })
            .toList();
    for (Future<Void> holder : threads.invokeAll(holders)) {
      holder.get();
    }
  }

  @Test
  void virtualThreadNeverQueuesForTheMonitorOfTheRenewals() throws Exception {
    Callable<Boolean> ask = () -> client.engine.apply(_ -> Thread.currentThread().isVirtual());
    assertEquals(false, threads.submit(ask).get());
    Callable<Boolean> hasOwnContext =
        () -> client.engine.apply(_ -> client.threadLocks()) == client.threadLocks();
    assertTrue(threads.submit(hasOwnContext).get());
    client.close();
    threads.submit(() -> assertThrows(LockdException.class, client.exclusive("a")::acquire)).get();
  }

  @Test
  void threadThatAHolderStartsHasTheLockOnlyIfItIsLent() throws Exception {
    Callable<Void> write =
        () -> {
          append(fenced, order, 1);
          return null;
        };
    threads
        .submit(() -> {
          try (var _ = client.exclusive("orders/" + order).acquire()) {
            var refused = threads.submit(() -> assertThrows(SQLException.class, write::call)).get();
            assertTrue(refused.getMessage().contains("NoLock"), refused.getMessage());
            return threads.submit(client.lend(write)).get();
          }
        })
        .get();
    assertEquals(List.of(1L), database.ledger(order));
  }

  /** An interrupt closes the socket on which a virtual thread waits, unlike a platform thread's. */
  @Test
  void interruptedHolderFreesItsLockAndLeavesNoTicketInThePool() throws Exception {
    String sleep = database == Database.POSTGRESQL ? "SELECT pg_sleep(1)" : "SELECT sleep(1)";
    try (Guard bystander = client.exclusive("bystander/" + order).acquire().detach()) {
      threads
          .submit(() -> {
            try (var _ = client.exclusive("orders/" + order).acquire();
                Connection db = fenced.getConnection()) {
              db.setAutoCommit(false);
              append(db, order, 1);
              Thread.currentThread().interrupt();
              assertThrows(SQLException.class, () -> db.createStatement().execute(sleep));
            }
            assertTrue(Thread.interrupted());
            return null;
          })
          .get();
      var refused =
          assertThrows(
              SQLException.class, () -> client.withoutLocks(() -> append(fenced, order, 2)));
      assertEquals(FenceRefusal.NO_TICKET, FenceRefusal.of(refused).orElseThrow(() -> refused));
      try (var _ =
          client.exclusive("orders/" + order).tryAcquire(Programs.PATIENCE).orElseThrow()) {
        append(fenced, order, 3);
      }
      assertEquals(List.of(3L), database.ledger(order));
      assertTrue(bystander.isHeld());
    }
  }
}
