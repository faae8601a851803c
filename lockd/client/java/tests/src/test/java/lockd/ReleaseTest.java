package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.sql.Connection;
import java.util.Optional;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Tests the release that does not wait for the cell's confirmation. */
@SuppressWarnings("try")
class ReleaseTest {
  private final Lockd client;
  private final int order = Database.newOrder();
  private final String name = "orders/" + order;
  private final LockRequest lock;

  ReleaseTest() throws Exception {
    client = Cell.shared().connect();
    lock = client.exclusive(name).releasedWithoutWaiting().withMetadata("a later option");
  }

  @AfterEach
  void close() {
    client.close();
  }

  @Test
  void closeReturnsWithoutTheConfirmation() throws Exception {
    Guard guard = lock.acquire();
    // While this thread has the client's monitor, the client cannot receive an answer.
    synchronized (client.engine) {
      guard.close();
    }
    lock.tryAcquire().orElseThrow().close();
  }

  @Test
  void releasePrecedesTheNextAcquisitionAndTheClientsClose() throws Exception {
    for (int i = 0; i < 50; i++) {
      lock.tryAcquire().orElseThrow().close();
    }
    client.close();
    try (Lockd other = Cell.shared().connect()) {
      other.exclusive(name).tryAcquire().orElseThrow().close();
    }
  }

  @Test
  void releaseFollowsTheOpenTransaction() throws Exception {
    try (FencedDataSource fenced = client.fence(Database.POSTGRESQL.pool(1));
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      try (Guard guard = lock.acquire()) {
        Database.append(db, order, 1);
      }
      assertEquals(Optional.empty(), Programs.spawn(lock::tryAcquire).get());
      db.commit();
      Programs.spawn(lock::tryAcquire).get().orElseThrow().close();
    }
  }

  @Test
  void knownLossIsReported() throws Exception {
    Guard guard = lock.acquire();
    client.simulateLoss(name);
    assertThrows(LockLostException.class, guard::close);
  }
}
