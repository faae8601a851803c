package lockd;

import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.Lock;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import lockd.LockLostException.Reason;
import lockd.LockdException.Code;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

@SuppressWarnings("try")
class LocksTest {
  private final Cell cell = Cell.shared();
  private final Lockd client = cell.connect();
  private final Lockd other = cell.connect();

  LocksTest() throws Exception {}

  @AfterEach
  void close() {
    client.close();
    other.close();
  }

  @Test
  void exclusiveLockGoesToItsWaiterWithAHigherToken() throws Exception {
    Guard first = client.exclusive("a").acquire();
    assertTrue(first.isHeld() && first.remaining().toMillis() > 0);
    assertEquals(Optional.empty(), other.exclusive("a").tryAcquire());
    assertEquals(Optional.empty(), other.exclusive("a").tryAcquire(Duration.ofMillis(30)));
    Future<Guard> next = spawn(other.exclusive("a")::acquire);
    cell.awaitWaiter("a");
    first.close();
    first.close();
    assertTrue(next.get().token() > first.token());
    assertEquals(Reason.RELEASED, assertThrows(LockLostException.class, first::check).reason());
    assertFalse(first.toString().contains(first.tickets()));
  }

  @Test
  void threadsOfOneClientExcludeEachOther() throws Exception {
    List<Long> tokens = new ArrayList<>();
    AtomicInteger inside = new AtomicInteger();
    Callable<Void> work =
        () -> {
          for (int i = 0; i < 25; i++) {
            try (Guard guard = client.exclusive("counter").acquire()) {
              assertEquals(1, inside.incrementAndGet());
              tokens.add(guard.token());
              inside.decrementAndGet();
            }
          }
          return null;
        };
    for (Future<Void> thread : Stream.generate(() -> spawn(work)).limit(8).toList()) {
      thread.get();
    }
    assertEquals(200, tokens.size());
    assertEquals(tokens.stream().sorted().distinct().toList(), tokens);
  }

  @Test
  void readersShareALockAndExcludeAWriter() throws Exception {
    try (Guard one = client.shared("report").acquire();
        Guard two = other.shared("report").acquire()) {
      assertEquals(Optional.empty(), spawn(client.exclusive("report")::tryAcquire).get());
      assertEquals("", one.tickets());
    }
    assertTrue(client.exclusive("report").tryAcquire().isPresent());
  }

  @Test
  void semaphoreHasNumberedPermits() throws Exception {
    LockRequest permit = client.semaphore("workers", 2);
    Guard one = permit.acquire();
    Guard two = permit.acquire();
    assertEquals(Set.of(0, 1), Set.of(one.grants().get(0).slot(), two.grants().get(0).slot()));
    assertEquals(Optional.empty(), other.semaphore("workers", 2).tryAcquire());
    assertFails(Code.REFUSED, "has 2 permits", other.semaphore("workers", 3)::acquire);
    one.close();
    assertTrue(other.semaphore("workers", 2).tryAcquire().isPresent());
  }

  @Test
  void allOfTakesEveryLockOrNone() throws Exception {
    try (Guard taken = other.exclusive("all/2").acquire()) {
      assertEquals(Optional.empty(), client.allOf("all/1", "all/2").tryAcquire());
      other.exclusive("all/1").tryAcquire().orElseThrow().close();
    }
    Guard both = client.allOf(List.of(client.shared("all/2"), client.exclusive("all/1"))).acquire();
    assertEquals(
        Map.of("all/1", false, "all/2", true),
        both.grants().stream().collect(Collectors.toMap(Grant::name, Grant::shared)));
    assertEquals(Optional.empty(), other.shared("all/1").tryAcquire());
    assertTrue(other.shared("all/2").tryAcquire().isPresent());
  }

  @Test
  void anyOfTakesTheFirstFreeLock() throws Exception {
    Guard zero = other.anyOf("gpu/0", "gpu/1").acquire();
    Guard one = client.anyOf("gpu/0", "gpu/1").acquire();
    assertEquals(List.of("gpu/0", "gpu/1"), List.of(zero.name(), one.name()));
    Future<Guard> next = spawn(client.anyOf("gpu/0", "gpu/1")::acquire);
    cell.awaitWaiter("gpu/1");
    one.close();
    assertEquals("gpu/1", next.get().name());
  }

  @Test
  void electionReportsEachLeader() throws Exception {
    try (Lockd labelled = cell.builder().description("a test").label("team", "a").connect()) {
      Election election = other.election("jobs/leader");
      assertEquals(Optional.empty(), election.leader());
      Guard term = labelled.election("jobs/leader").campaign("höst-1:80");
      Future<Guard> next = spawn(() -> election.campaign(""));
      cell.awaitWaiter("jobs/leader");
      assertEquals(new Election.Leader(term.token(), "höst-1:80"), election.leader().orElseThrow());
      assertTrue(cell.operate("sessions", "--json").contains("a test"));
      term.close();
      assertEquals(new Election.Leader(next.get().token(), ""), election.leader().orElseThrow());
    }
  }

  @Test
  void viewIsReentrantByThread() throws Exception {
    ReentrantView lock = client.exclusive("view").asLock();
    lock.lock();
    long token = lock.guard().token();
    assertTrue(client.exclusive("view").asLock().tryLock());
    assertTrue(lock.tryLock(1, TimeUnit.SECONDS));
    assertFalse(spawn(() -> lock.tryLock(10, TimeUnit.MILLISECONDS)).get());
    spawn(() -> assertThrows(IllegalMonitorStateException.class, lock::unlock)).get();
    lock.unlock();
    lock.unlock();
    assertEquals(token, lock.guard().token());
    assertEquals(Optional.empty(), other.exclusive("view").tryAcquire());
    lock.unlock();
    assertThrows(IllegalMonitorStateException.class, lock::unlock);
    assertTrue(other.exclusive("view").tryAcquire().isPresent());
  }

  @Test
  void interruptEndsOnlyAnInterruptibleWait() throws Exception {
    Guard taken = other.exclusive("interrupt").acquire();
    Lock lock = client.exclusive("interrupt").asLock();
    Thread self = Thread.currentThread();
    Callable<Void> interrupt =
        () -> {
          cell.awaitWaiter("interrupt");
          self.interrupt();
          return null;
        };
    spawn(interrupt);
    assertThrows(InterruptedException.class, lock::lockInterruptibly);
    assertFalse(Thread.interrupted());
    until(() -> !cell.hasWaiter("interrupt"));

    spawn(() -> {
      interrupt.call();
      cell.awaitWaiter("interrupt");
      taken.close();
      return null;
    });
    lock.lock();
    lock.unlock();
    assertTrue(Thread.interrupted());
  }

  @Test
  void waitForOneselfIsRefusedUnlessTheGuardIsDetached() throws Exception {
    LockRequest lock = client.exclusive("self");
    Guard guard = lock.acquire();
    assertFails(Code.DEADLOCK, "this thread holds it already", lock::acquire);
    assertEquals(Optional.empty(), lock.tryAcquire());
    guard.detach();
    spawn(() -> {
      cell.awaitWaiter("self");
      guard.close();
      return null;
    });
    assertTrue(lock.acquire().token() > guard.token());
  }

  @Test
  void cycleOfWaitsIsRefused() throws Exception {
    Guard first = client.exclusive("cycle/1").acquire();
    Future<Guard> rival =
        spawn(() -> {
          other.exclusive("cycle/2").acquire();
          return other.exclusive("cycle/1").acquire();
        });
    cell.awaitWaiter("cycle/1");
    assertFails(Code.DEADLOCK, "cycle/1", client.exclusive("cycle/2")::acquire);
    first.close();
    assertTrue(rival.get().isHeld());
  }

  @Test
  void breakReachesTheListenerAndTheUnlock() throws Exception {
    ReentrantView lock = client.exclusive("broken").asLock();
    lock.lock();
    CompletableFuture<LockLostException> loss = new CompletableFuture<>();
    Guard guard = lock.guard().onLost(loss::complete);
    Future<String> operator = spawn(() -> cell.operate("break", "broken", "--reason=maintenance"));
    assertEquals(Reason.BROKEN, loss.get().reason());
    assertTrue(loss.get().getMessage().contains("maintenance"));
    assertEquals(Duration.ZERO, guard.remaining());
    assertThrows(LockLostException.class, lock::lock);
    assertThrows(LockLostException.class, lock::unlock);
    operator.get();
    assertTrue(lock.tryLock());
  }

  @Test
  void closingAClientFreesItsLocksAndEndsItsWaits() throws Exception {
    Guard guard = client.exclusive("close/held").acquire();
    other.exclusive("close/wanted").acquire();
    Future<?> wait =
        spawn(() -> assertFails(Code.CLOSED, "closed", client.exclusive("close/wanted")::acquire));
    cell.awaitWaiter("close/wanted");
    client.close();
    wait.get();
    assertEquals(ConnectionState.CLOSED, client.state());
    assertEquals(
        Reason.CLIENT_CLOSED, assertThrows(LockLostException.class, guard::close).reason());
    assertTrue(other.exclusive("close/held").tryAcquire().isPresent());
    assertFails(Code.CLOSED, "closed", client.exclusive("a")::tryAcquire);
  }

  @Test
  void simulatedLossLooksLikeABreak() throws Exception {
    CompletableFuture<LockLostException> loss = new CompletableFuture<>();
    Guard guard = client.allOf("lose/1", "lose/2").acquire().onLost(loss::complete);
    Guard spared = client.exclusive("lose/3").acquire();
    assertFalse(other.simulateLoss("lose/2"));
    assertTrue(client.simulateLoss("lose/2"));
    assertFalse(client.simulateLoss("lose/2"));
    assertEquals(Reason.BROKEN, loss.get().reason());
    other.exclusive("lose/1").acquire().close();
    assertEquals(Outcome.UNKNOWN, assertThrows(LockLostException.class, guard::close).outcome());
    spared.close();
  }

  @Test
  void noTextContainsATicket() throws Exception {
    Guard guard = client.exclusive("secret").acquire();
    String ticket = guard.tickets();
    var granted = new Frame.Reply(1, 1, new Frame.Granted(List.of(), List.of(ticket)));
    var quoted = new SQLException("Query is: SET @a = '" + ticket + "'", "FN003");
    for (Object each : List.of(guard, guard.grants(), granted, SqlErrors.withoutTickets(quoted))) {
      assertFalse(each.toString().contains(ticket), each.getClass().toString());
    }
  }

  @Test
  void invalidArgumentsAreRefused() {
    for (String name : List.of("", "a\n", "\u0085", "é".repeat(129), "\ud800")) {
      assertThrows(IllegalArgumentException.class, () -> client.exclusive(name));
    }
    List<Executable> calls =
        List.of(
            () -> client.allOf(),
            () -> client.semaphore("a", 0),
            () -> client.anyOf(List.of(client.allOf("a", "b"))),
            () -> client.exclusive("a").withMetadata("x".repeat(4097)),
            () -> client.exclusive("a").withDelayAfterExpiry(Duration.ofMinutes(2)),
            () -> Lockd.builder().ttl(Duration.ofMillis(499)));
    calls.forEach(call -> assertThrows(IllegalArgumentException.class, call));
    assertFails(Code.REFUSED, "named twice", client.allOf("a", "a")::acquire);
    assertFails(Code.REFUSED, "label", cell.builder().label("a b", "c")::connect);
  }

  @Test
  void certificateLimitsTheLocks() throws Exception {
    Programs.run(
        Programs.program("lockd"),
        "client",
        "add",
        cell.directory,
        "narrow",
        "--lock=mine/%",
        "--read=mine/%");
    try (Lockd narrow =
        cell.builder().config(cell.directory.resolve("narrow/client.toml")).connect()) {
      narrow.exclusive("mine/1").acquire().close();
      assertFails(Code.REFUSED, "no right", narrow.exclusive("yours/1")::acquire);
      assertFails(Code.REFUSED, "no right", narrow.election("yours/1")::leader);
    }
  }

  static LockdException assertFails(Code code, String text, Executable call) {
    LockdException error = assertThrows(LockdException.class, call);
    assertEquals(code, error.code(), error.getMessage());
    assertTrue(error.getMessage().contains(text), error.getMessage());
    return error;
  }
}
