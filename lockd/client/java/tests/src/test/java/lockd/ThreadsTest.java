package lockd;

import static lockd.Database.append;
import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.management.ManagementFactory;
import java.lang.reflect.Field;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import org.junit.jupiter.api.Test;

/** Tests the client among the threads of a busy application. */
@SuppressWarnings("try")
class ThreadsTest {
  private static final int THREADS =
      Integer.parseInt(System.getenv().getOrDefault("LOCKD_THREADS", "2000"));

  private final Cell cell = Cell.shared();

  ThreadsTest() throws Exception {}

  @Test
  void clientRunsNoOtherForkJoinTaskAndTheHolderStaysFenced() throws Exception {
    int order = Database.newOrder();
    String url = Database.POSTGRESQL.url();
    // Give the common pool several threads, whatever the machine has.
    assertEquals("", runInOwnJvm("-XX:ActiveProcessorCount=3", Helping.class, url, order));
    assertEquals(List.of(1L), Database.POSTGRESQL.ledger(order));
  }

  @Test
  void thawedProcessGetsItsNextLock() throws Exception {
    try (Programs.Running frozen = startJvm("-Xmx64m", Thawed.class)) {
      frozen.await("connected");
      frozen.signal("STOP");
      until(() -> !cell.operate("sessions", "--json").contains("thawed"));
      frozen.process().getOutputStream().close();
      frozen.signal("CONT");
      assertTrue(frozen.finish().contains("has the lock: true"));
    }
  }

  @Test
  void acquisitionInFlightSurvivesAFreezeBeyondItsTimeout() throws Exception {
    try (Cell slow = new Cell();
        Lockd client = slow.connect()) {
      for (Programs.Running node : slow.nodes) {
        node.signal("STOP");
      }
      // Only the client's clock jumps, so the cell may still grant the old session's request.
      Future<Guard> waiter = spawn(client.shared("in-flight")::acquire);
      until(() -> client.engine.apply(now -> client.engine.session(now).hasPending()));
      Field clock = Engine.class.getDeclaredField("clock");
      Field lastWall = LeaseClock.class.getDeclaredField("lastWall");
      Field.setAccessible(new Field[] {clock, lastWall}, true);
      synchronized (client.engine) {
        lastWall.set(clock.get(client.engine), System.currentTimeMillis() - 3_600_000);
      }
      for (Programs.Running node : slow.nodes) {
        node.signal("CONT");
      }
      assertTrue(waiter.get().isHeld());
    }
  }

  @Test
  void clientWorksAfterTheHeapWasFull() throws Exception {
    assertTrue(runInOwnJvm("-Xmx16m", FullHeap.class).contains("all locks are free"));
  }

  /** A full heap hits one step by chance. This fails each use of the engine's collections. */
  @Test
  void errorAtAnyStepOfAnAcquisitionLeavesTheLockFree() throws Exception {
    try (Lockd client = cell.connect();
        Lockd other = cell.connect()) {
      AtomicInteger callsLeft = new AtomicInteger();
      for (String collection : List.of("sessions", "waiters", "holds")) {
        failAtZero(client.engine, collection, callsLeft);
      }
      int step = 0;
      do {
        String name = "heap/step/" + ++step;
        callsLeft.set(step);
        try (Guard guard = client.exclusive(name).acquire()) {
          assertEquals(name, guard.name());
        } catch (OutOfMemoryError e) {
          assertEquals("injected", e.getMessage());
        }
        var next = other.exclusive(name).tryAcquire(Duration.ofMinutes(1));
        next.orElseThrow(() -> new AssertionError(name + " is still held")).close();
      } while (callsLeft.getAndSet(0) <= 0);
      assertTrue(step > 5);
    }
  }

  /** Makes a collection of the engine throw when this thread's calls have used up the count. */
  private static void failAtZero(Engine engine, String name, AtomicInteger callsLeft)
      throws ReflectiveOperationException {
    Field field = Engine.class.getDeclaredField(name);
    field.setAccessible(true);
    Object collection = field.get(engine);
    Thread caller = Thread.currentThread();
    InvocationHandler failing =
        (proxy, method, arguments) -> {
          if (Thread.currentThread() == caller && callsLeft.decrementAndGet() == 0) {
            throw new OutOfMemoryError("injected");
          }
          return method.invoke(collection, arguments);
        };
    field.set(engine, Proxy.newProxyInstance(null, new Class<?>[] {field.getType()}, failing));
  }

  @Test
  void threadThatWaitsForAnAnswerDoesNotPoll() throws Exception {
    try (Cell frozen = new Cell();
        Lockd client = frozen.connect()) {
      for (Programs.Running node : frozen.nodes) {
        node.signal("STOP");
      }
      Thread waiter = new Thread(client.exclusive("unanswered").asLock()::lock);
      waiter.start();
      until(() -> waiter.getState() == Thread.State.TIMED_WAITING);
      long waits = countWaits(waiter);
      Thread.sleep(500);
      assertEquals(waits, countWaits(waiter));
      for (Programs.Running node : frozen.nodes) {
        node.signal("CONT");
      }
      waiter.join();
    }
  }

  @Test
  void leaseSurvivesThousandsOfAcquiringThreads() throws Exception {
    try (Lockd client = cell.builder().ttl(Duration.ofSeconds(10)).connect();
        Guard held = client.exclusive("crowd").acquire()) {
      CountDownLatch start = new CountDownLatch(1);
      List<Future<?>> threads = new ArrayList<>();
      for (int i = 0; i < THREADS; i++) {
        LockRequest lock = client.exclusive("crowd/" + i % 100);
        threads.add(
            spawn(() -> {
              start.await();
              lock.acquire().close();
              return null;
            }));
      }
      start.countDown();
      for (Future<?> thread : threads) {
        thread.get();
      }
      assertTrue(held.isHeld());
    }
  }

  private static long countWaits(Thread thread) {
    return ManagementFactory.getThreadMXBean().getThreadInfo(thread.threadId()).getWaitedCount();
  }

  private String runInOwnJvm(String option, Class<?> main, Object... arguments) throws Exception {
    return startJvm(option, main, arguments).finish();
  }

  private Programs.Running startJvm(String option, Class<?> main, Object... arguments)
      throws Exception {
    return Programs.start(
        cell.directory,
        Map.of("LOCKD_CONFIG", cell.config.toString()),
        Programs.java(System.getProperty("java.class.path")),
        option,
        main.getName(),
        List.of(arguments));
  }

  /** Takes a lock at the end of its input. */
  static final class Thawed {
    public static void main(String[] arguments) throws Exception {
      Lockd client =
          Lockd.builder()
              .description("thawed")
              .ttl(Duration.ofSeconds(3))
              .timeout(Duration.ofMinutes(2))
              .connect();
      System.out.println("connected");
      System.in.read();
      System.out.println(
          "has the lock: "
              + client.exclusive("after-thaw").tryAcquire().filter(Guard::isHeld).isPresent());
    }
  }

  /** Holds a lock on the common pool, with tasks queued that have no lock. */
  static final class Helping {
    public static void main(String[] arguments) throws Exception {
      var source = new org.postgresql.ds.PGSimpleDataSource();
      source.setUrl(arguments[0]);
      int order = Integer.parseInt(arguments[1]);
      Lockd client =
          Lockd.builder().ttl(Duration.ofMinutes(2)).timeout(Duration.ofMinutes(2)).connect();
      FencedDataSource fenced = client.fence(source);
      AtomicBoolean isInClient = new AtomicBoolean();
      AtomicInteger helped = new AtomicInteger();
      Supplier<Void> holder =
          () -> {
            Thread own = Thread.currentThread();
            Runnable withoutLock =
                () -> {
                  if (Thread.currentThread() == own) {
                    assertFalse(isInClient.get(), "the client ran another task");
                    helped.incrementAndGet();
                    // Leaving the locks must not take the ticket from the waiting holder.
                    assertFalse(client.withoutLocks(() -> writes(fenced, order, 0)));
                  }
                };
            try (Guard guard = client.exclusive("orders/" + order).tryAcquire().orElseThrow()) {
              for (int round = 0; round < 20 || helped.get() == 0; round++) {
                List<CompletableFuture<Void>> tasks = new ArrayList<>();
                for (int i = 0; i < 4; i++) {
                  tasks.add(CompletableFuture.runAsync(withoutLock));
                }
                isInClient.set(true);
                client.exclusive("helping").tryAcquire().orElseThrow().close();
                isInClient.set(false);
                tasks.add(CompletableFuture.runAsync(withoutLock));
                // This wait is the application's own, and does run other tasks.
                tasks.forEach(CompletableFuture::join);
              }
              assertTrue(writes(fenced, order, 1));
            }
            return null;
          };
      CompletableFuture.supplyAsync(holder).get();
    }

    private static boolean writes(FencedDataSource fenced, int order, long token) {
      try {
        append(fenced, order, token);
        return true;
      } catch (SQLException e) {
        assertEquals(FenceRefusal.NO_TICKET, FenceRefusal.of(e).orElseThrow());
        return false;
      }
    }
  }

  /** Fills the heap again and again while other threads take locks. */
  static final class FullHeap {
    private static volatile boolean isOver;

    public static void main(String[] arguments) throws Exception {
      Lockd client =
          Lockd.builder().ttl(Duration.ofMinutes(2)).timeout(Duration.ofMinutes(1)).connect();
      Guard held = client.exclusive("heap/held").acquire();
      List<LockRequest> locks = List.of(client.exclusive("heap/1"), client.exclusive("heap/2"));
      List<Thread> threads = new ArrayList<>();
      for (LockRequest lock : locks) {
        // Initialize the classes first: a class whose initializer has failed stays unusable.
        lock.acquire().close();
        threads.add(new Thread(() -> lockUntilOver(lock)));
      }
      threads.forEach(Thread::start);
      for (int round = 0; round < 5; round++) {
        fillHeap();
        Thread.sleep(100);
      }
      isOver = true;
      for (Thread thread : threads) {
        thread.join();
      }
      for (LockRequest lock : locks) {
        lock.tryAcquire(Duration.ofMinutes(1)).orElseThrow().close();
      }
      held.close();
      System.out.println("all locks are free");
    }

    private static void lockUntilOver(LockRequest lock) {
      while (!isOver) {
        try (Guard guard = lock.acquire()) {
          Thread.sleep(1);
        } catch (InterruptedException | LockdException | OutOfMemoryError _) {
          // A server continues with the next request.
        }
      }
    }

    private static void fillHeap() throws InterruptedException {
      List<Object> report = new LinkedList<>();
      try {
        while (true) {
          report.add(new long[8]);
        }
      } catch (OutOfMemoryError _) {
        Thread.sleep(100);
        report.clear();
      }
    }
  }
}
