package lockd.chaos;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import lockd.Guard;
import lockd.LockRequest;
import lockd.Lockd;
import lockd.LockdException;

/**
 * A client process for {@code loadtest chaos}, with the flags, input and history of the Rust worker
 * in loadtest/src/chaos/worker.rs. Its tasks are careless on purpose: they write without checking
 * their lock, and sometimes after releasing it, so that the gateway has to refuse.
 */
public final class Worker {
  /** The first lock covers the record behind the gateway. */
  private static final List<String> LOCKS = List.of("orders/42", "chaos/1", "chaos/2", "chaos/3");

  private static final Set<String> FLAGS = Set.of("--config", "--history", "--ttl", "--tasks");
  private static final long AFTER_TROUBLE_MS = 30;
  private static final long THINK_MS = 12;
  private static final long IMPATIENCE_MS = 60;

  private static volatile boolean isFinishing;

  private final int task;
  private final History history;
  private final Store store;

  private Worker(int task, History history, Store store) {
    this.task = task;
    this.history = history;
    this.store = store;
  }

  /** Runs until the second line of input, or its end. The first line locates the record. */
  public static void main(String[] arguments) throws Exception {
    // If one task cannot record its actions in the history, all tasks must stop.
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
      error.printStackTrace();
      Runtime.getRuntime().halt(1);
    });
    if (List.of(arguments).equals(List.of("--hold"))) {
      Holders.serve();
      return;
    }
    Map<String, String> flags = new HashMap<>();
    for (int i = arguments.length % 2; i < arguments.length; i += 2) {
      flags.put(arguments[i], arguments[i + 1]);
    }
    if (!flags.keySet().equals(FLAGS) || !flags.get("--ttl").matches("\\d+ms")) {
      throw new IllegalArgumentException(
          "usage: --config FILE --history FILE --ttl 1000ms --tasks N");
    }
    Lockd.Builder builder = Lockd.builder().config(Path.of(flags.get("--config")));
    builder.ttl(Duration.ofMillis(Long.parseLong(flags.get("--ttl").replace("ms", ""))));
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    String target = input.readLine();
    History history = new History(Path.of(flags.get("--history")));
    int tasks = Integer.parseInt(flags.get("--tasks"));
    AtomicInteger unserved = new AtomicInteger(tasks);
    List<Thread> threads = new ArrayList<>();
    for (int task = 0; task < tasks; task++) {
      Worker worker = new Worker(task, history, new Store(target));
      threads.add(new Thread(() -> worker.work(builder, unserved)));
    }
    threads.forEach(Thread::start);
    input.readLine();
    isFinishing = true;
    for (Thread thread : threads) {
      thread.join();
    }
    System.out.println("finished");
  }

  private void work(Lockd.Builder builder, AtomicInteger unserved) {
    try (Lockd client = connect(builder)) {
      for (boolean isFirst = true; ; ) {
        // A task's last cycle takes the lock that guards the record, so that the cycle tests the
        // gateway too.
        boolean isLast = isFinishing;
        int lock = isLast || random(10) < 6 ? 0 : 1 + (int) random(LOCKS.size() - 1);
        if (!cycle(client, lock, isLast || random(20) > 0)) {
          Thread.sleep(AFTER_TROUBLE_MS);
          continue;
        }
        if (isFirst && unserved.decrementAndGet() == 0) {
          System.out.println("ready");
        }
        isFirst = false;
        if (isLast) {
          return;
        }
      }
    } catch (InterruptedException e) {
      throw new IllegalStateException(e);
    }
  }

  /** Acquires a lock, works under it and releases it. Returns whether every step succeeded. */
  private boolean cycle(Lockd client, int lock, boolean isPatient) throws InterruptedException {
    history.note(task, "asks", "lock", lock);
    Guard guard = acquire(client.exclusive(LOCKS.get(lock)), isPatient).orElse(null);
    if (guard == null) {
      history.note(task, "gives_up");
      return false;
    }
    long until = deadline(guard);
    history.note(task, "granted", "token", guard.token(), "until", until);
    boolean isWritten = lock != 0 || write(guard);
    Thread.sleep(random(THINK_MS + 1));
    if (lock == 0) {
      write(guard);
      read();
    }
    history.note(task, "lets_go", "until", Math.max(until, deadline(guard)));
    try {
      guard.close();
    } catch (LockdException _) {
      history.note(task, "gives_up");
      return false;
    }
    history.note(task, "released", "held", true);
    if (lock == 0 && random(4) == 0) {
      Thread.sleep(random(THINK_MS + 1));
      write(guard);
    }
    return isWritten;
  }

  private boolean write(Guard guard) {
    if (!store.connect()) {
      return false;
    }
    history.note(task, "writes", "token", guard.token());
    try {
      if (store.write(guard.tickets(), guard.token())) {
        history.note(task, "written", "token", guard.token());
        return true;
      }
      history.note(task, "refused", "token", guard.token(), "until", deadline(guard));
    } catch (IOException _) {
      history.note(task, "no_answer");
    }
    return false;
  }

  private void read() {
    if (store.connect()) {
      history.note(task, "reads");
      try {
        history.note(task, "saw", "token", store.read());
      } catch (IOException _) {
        history.note(task, "no_answer");
      }
    }
  }

  /** Returns the time until which the guard claims the lock, or 0 if it no longer does. */
  private long deadline(Guard guard) {
    long now = history.now();
    Duration remaining = guard.remaining();
    return remaining.isZero() ? 0 : now + remaining.toNanos();
  }

  private static Optional<Guard> acquire(LockRequest lock, boolean isPatient)
      throws InterruptedException {
    try {
      return isPatient
          ? Optional.of(lock.acquire())
          : lock.tryAcquire(Duration.ofMillis(random(IMPATIENCE_MS)));
    } catch (LockdException e) {
      System.err.println(e.getMessage());
      return Optional.empty();
    }
  }

  private static Lockd connect(Lockd.Builder builder) throws InterruptedException {
    while (true) {
      try {
        return builder.connect();
      } catch (LockdException e) {
        System.err.println(e.getMessage());
        Thread.sleep(AFTER_TROUBLE_MS);
      }
    }
  }

  private static long random(long bound) {
    return ThreadLocalRandom.current().nextLong(bound);
  }
}
