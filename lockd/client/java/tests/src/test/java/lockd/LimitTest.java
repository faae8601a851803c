package lockd;

import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.reflect.Field;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import lockd.LockLostException.Reason;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Tests the limit on a hold. The tests move the client's clock, within its lease. */
@SuppressWarnings("try")
class LimitTest {
  private static final Duration LIMIT = Duration.ofMinutes(10);
  private static final Duration TTL = Duration.ofHours(2);
  private static final Database DATABASE = Database.POSTGRESQL;

  private final Lockd client = Cell.shared().builder().ttl(TTL).connect();
  private final Lockd other = Cell.shared().connect();
  private final int order = Database.newOrder();
  private final String name = "orders/" + order;
  private final LockRequest limited = client.exclusive(name).atMost(LIMIT).withMetadata("later");

  LimitTest() throws Exception {}

  @AfterEach
  void close() {
    client.close();
    other.close();
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void holderThatHangsInATransactionIsReplaced(boolean hasClosedItsGuard) throws Exception {
    Guard survivor = client.exclusive(name + "/survivor").acquire().detach();
    try (Warnings warnings = new Warnings();
        FencedDataSource fenced = client.fence(DATABASE.pool(1));
        FencedDataSource successors = other.fence(DATABASE.pool(1));
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      Guard hung = limited.acquire();
      Database.append(db, order, hung.token());
      if (hasClosedItsGuard) {
        hung.close();
      }
      assertTrue(other.exclusive(name).tryAcquire().isEmpty());

      pass(LIMIT); // From here to the commit, only the client's own threads run.
      try (Guard next = other.exclusive(name).acquire()) {
        Database.append(successors, order, next.token());
        SQLException error = assertThrows(SQLException.class, db::commit);
        assertEquals("FN001", error.getSQLState());
        assertTrue(error.getMessage().contains("atMost"), error.getMessage());
        assertEquals(Outcome.ROLLED_BACK, Outcome.of(error));
        assertEquals(List.of(next.token()), DATABASE.ledger(order));
      }
      if (!hasClosedItsGuard) {
        assertOverdue(hung::close);
      }
      until(() -> warnings.about(name + " is lost").size() == 1);
    }
    assertTrue(other.exclusive(survivor.name()).tryAcquire().isEmpty());
    survivor.close();
  }

  @Test
  void firstCheckAfterAPauseReportsTheLimit() throws Exception {
    Guard guard = limited.acquire();
    assertTrue(guard.remaining().compareTo(LIMIT) <= 0, "" + guard.remaining());
    pass(LIMIT);
    assertOverdue(guard::check);
    assertEquals(Duration.ZERO, guard.remaining());
  }

  @Test
  void limitCountsFromTheGrant() throws Exception {
    Guard first = other.exclusive(name).acquire();
    var waiter = spawn(limited::acquire);
    Cell.shared().awaitWaiter(name);
    pass(LIMIT);
    first.close();
    waiter.get().check();
    pass(LIMIT);
    assertOverdue(waiter.get()::check);
  }

  @Test
  void timelyCloseAndHugeLimitLoseNothing() throws Exception {
    Guard timely = limited.acquire();
    timely.close();
    try (Guard next = client.exclusive(name).atMost(ChronoUnit.FOREVER.getDuration()).acquire()) {
      pass(LIMIT);
      next.check();
      assertFalse(timely.hold.wasLost());
    }
  }

  @Test
  void retakingSetsTheLimitAgainAndReentryDoesNot() throws Exception {
    Duration most = LIMIT.multipliedBy(3).dividedBy(4);
    try (FencedDataSource fenced = client.fence(DATABASE.pool(1));
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      for (int round = 0; round < 3; round++) {
        try (Guard guard = limited.acquire()) {
          pass(most);
          Database.append(db, order, guard.token());
        }
      }
      try (Guard unlimited = client.exclusive(name).acquire()) {
        pass(LIMIT.multipliedBy(2));
        unlimited.check();
      }
      ReentrantView view = limited.asLock();
      view.lock();
      pass(most);
      view.lock();
      client.exclusive(name).asLock().lock();
      pass(most);
      assertOverdue(view.guard()::check);
    }
  }

  @Test
  void keptLockDoesNotReturnAfterItsLimit() throws Exception {
    try (FencedDataSource fenced = client.fence(DATABASE.pool(1));
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      try (Guard guard = limited.acquire()) {
        Database.append(db, order, guard.token());
      }
      pass(LIMIT);
      assertOverdue(client.exclusive(name)::acquire);
    }
  }

  @Test
  void limitOfARetakenLockPassesWithoutACall() throws Exception {
    try (FencedDataSource fenced = client.fence(DATABASE.pool(1));
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      try (Guard guard = client.exclusive(name).acquire()) {
        Database.append(db, order, guard.token());
      }
      client.exclusive(name).atMost(Duration.ofMillis(200)).acquire();
      other.exclusive(name).tryAcquire(Programs.PATIENCE).orElseThrow().close();
    }
  }

  @Test
  void limitEndsAWholeSetAndItsReleaseOutlastsAnOutage() throws Exception {
    Cell cell = Cell.shared();
    try (Forwarder port = new Forwarder(cell.ports.get(cell.leader()));
        Lockd cutOff =
            cell.builder().config(cell.configWith(port.port())).lookup(NamesTest::fail).connect()) {
      String[] names = {name, name + "/second"};
      var loss = new CompletableFuture<LockLostException>();
      cutOff.allOf(names).atMost(Duration.ofMillis(200)).acquire().onLost(loss::complete);
      port.pause();
      port.dropConnections();
      assertTrue(loss.get().getMessage().contains("atMost (200 ms)"), loss.get().getMessage());
      port.resume();
      other.allOf(names).tryAcquire(Programs.PATIENCE).orElseThrow().close();
    }
  }

  @Test
  void lostSessionIsNotEndedByALimitOrAnOverdueClose() throws Exception {
    Guard overdue = limited.acquire();
    Guard running = client.exclusive(name + "/running").atMost(TTL).acquire();
    pass(LIMIT);
    assertOverdue(overdue::check);
    pass(TTL);
    assertOverdue(overdue::close);
    assertEquals(1, (int) client.engine.apply(now -> client.engine.usage().users.size()));
    assertEquals(
        Reason.LEASE_RAN_OUT, assertThrows(LockLostException.class, running::close).reason());
    other.exclusive(running.name()).acquire().close();
  }

  @Test
  void dataSourceForTestsRefusesWorkAfterTheLimit() throws Exception {
    DATABASE.url();
    var direct = new org.postgresql.ds.PGSimpleDataSource();
    direct.setUrl(DATABASE.url(DATABASE.direct));
    try (Connection db = client.fence(direct).forTestsWithoutGateway().getConnection()) {
      limited.acquire();
      Interpreter.send(db, "select 1");
      pass(LIMIT);
      var error = assertThrows(SQLException.class, () -> Interpreter.send(db, "select 1"));
      assertTrue(error.getMessage().contains("atMost"), error.getMessage());
    }
  }

  @Test
  void invalidLimitsAreRefused() {
    LockRequest plain = client.exclusive(name);
    for (Executable call :
        List.<Executable>of(
            () -> plain.atMost(Duration.ZERO),
            () -> plain.atMost(Duration.ofNanos(-1)),
            () -> limited.withDelayAfterExpiry(Duration.ofSeconds(1)),
            () -> plain.withDelayAfterExpiry(Duration.ofSeconds(1)).atMost(LIMIT))) {
      String text = assertThrows(IllegalArgumentException.class, call).getMessage();
      assertTrue(text.contains("atMost"), text);
    }
    assertThrows(IllegalArgumentException.class, () -> client.allOf(List.of(plain.atMost(LIMIT))));
  }

  /** Moves the lease clock as a suspend of the machine does, without waking the client. */
  private void pass(Duration time) throws ReflectiveOperationException {
    Field clock = Engine.class.getDeclaredField("clock");
    Field now = LeaseClock.class.getDeclaredField("now");
    clock.setAccessible(true);
    now.setAccessible(true);
    synchronized (client.engine) {
      Object own = clock.get(client.engine);
      now.setLong(own, now.getLong(own) + time.toMillis());
    }
  }

  private static void assertOverdue(Executable call) {
    LockLostException error = assertThrows(LockLostException.class, call);
    assertEquals(Reason.HELD_TOO_LONG, error.reason());
    assertTrue(error.getMessage().contains("atMost"), error.getMessage());
  }
}
