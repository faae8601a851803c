package lockd;

import java.net.InetAddress;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import lockd.ThreadLocks.Context;
import lockd.Wants.Kind;
import lockd.Wants.Mode;

/**
 * A client of one cell. It is thread-safe, and a program needs only one.
 *
 * <pre>{@code
 * DataSource fenced = lockd.fence(pool);
 * try (Guard guard = lockd.exclusive("orders/42").acquire();
 *     Connection db = fenced.getConnection()) {
 *   db.createStatement().execute("UPDATE orders SET shipped = true WHERE id = 42");
 * }
 * }</pre>
 *
 * <p>All locks belong to the client's session, which daemon threads renew. If the session is lost,
 * so are its locks, and the next acquisition opens a new one. The client also renews the locks of
 * code that hangs, unless they have a {@linkplain LockRequest#atMost limit}.
 *
 * <p>The client logs to the {@link System.Logger} named {@code lockd}. It uses the JVM's cache of
 * DNS answers, whose times the security properties {@code networkaddress.cache.ttl} (30 s) and
 * {@code networkaddress.cache.negative.ttl} (10 s) set.
 */
public final class Lockd implements AutoCloseable {
  final Engine engine;

  /** Whether any transaction can present this client's tickets. */
  volatile boolean hasFence;

  /** Whether a pool has refused a statement for lack of a lock. */
  final AtomicBoolean hasLoggedNoLock = new AtomicBoolean();

  /** Whether the client has logged a connection that was closed in a fenced transaction. */
  final AtomicBoolean hasLoggedUnfinished = new AtomicBoolean();

  private Lockd(Engine engine) {
    this.engine = engine;
  }

  /** Connects with the default settings: see {@link Builder#connect}. */
  public static Lockd connect() {
    return builder().connect();
  }

  /** Returns a builder for a client with other settings than the defaults. */
  public static Builder builder() {
    return new Builder();
  }

  /** Describes a lock that has one holder at a time. */
  public LockRequest exclusive(String name) {
    return one(name, Mode.EXCLUSIVE, 0);
  }

  /**
   * Describes a lock that readers hold together. It excludes {@link #exclusive} of that name. A
   * shared lock fences nothing, so its holder's writes run unfenced unless a guard rule refuses
   * them.
   */
  public LockRequest shared(String name) {
    return one(name, Mode.SHARED, 0);
  }

  /**
   * Describes one permit of a semaphore. All its users must state the same number of permits. Each
   * permit is fenced by itself, so its holder shuts out only earlier holders of that permit.
   */
  public LockRequest semaphore(String name, int permits) {
    if (permits < 1) {
      throw new IllegalArgumentException("a semaphore needs at least one permit");
    }
    return one(name, Mode.PERMIT, permits);
  }

  /** Describes exclusive locks that are granted in one step, so none is held during the wait. */
  public LockRequest allOf(String... names) {
    return allOf(Arrays.stream(names).map(this::exclusive).toList());
  }

  /** Describes single locks of any kind that are granted in one step. */
  public LockRequest allOf(List<LockRequest> locks) {
    return several(Kind.ALL, locks);
  }

  /**
   * Describes the first of these exclusive locks that is free, or else the first to become free.
   */
  public LockRequest anyOf(String... names) {
    return anyOf(Arrays.stream(names).map(this::exclusive).toList());
  }

  /** Describes the first of these single locks of any kind that is free, or becomes free. */
  public LockRequest anyOf(List<LockRequest> locks) {
    return several(Kind.ANY, locks);
  }

  /** Returns the election that is held on the lock of this name. */
  public Election election(String name) {
    return new Election(this, name);
  }

  /**
   * Wraps a pool of connections to a gateway for PostgreSQL, MariaDB or MySQL. Each transaction on
   * the result presents the tickets of the locks that its thread holds from this client, and no
   * others. It refuses a holder's work that cannot be fenced, and each statement that is neither in
   * a lock's block nor in {@link #withoutLocks(Work)}.
   */
  public FencedDataSource fence(DataSource pool) {
    hasFence = true;
    return new FencedDataSource(this, Objects.requireNonNull(pool), true, true);
  }

  /**
   * Returns a task that runs on any thread with the locks that the calling thread has now. Once one
   * of them is lost or released, the task's statements on a fenced data source are refused. If the
   * caller is in {@link #withoutLocks(Work)}, so is the task.
   */
  public <T> Callable<T> lend(Callable<T> task) {
    return withContext(threadLocks().passOn(Binding::lent), task);
  }

  /** Like {@link #lend(Callable)}, for a task without a result. */
  public Runnable lend(Runnable task) {
    return withContext(threadLocks().passOn(Binding::lent), task);
  }

  /**
   * Like {@link #lend(Callable)}, except that the task may outlive a block that began in {@link
   * #withoutLocks(Work)}, and in no other lock's block. Its later statements then run without the
   * lock, and are not fenced. They are refused if the lock was lost, if the {@link Guard#call}
   * around the caller has thrown, and after any other block. A lock that the caller has by {@code
   * lend} stays lent, and the lock of an {@link Election} is always lent.
   */
  public <T> Callable<T> inherit(Callable<T> task) {
    return withContext(threadLocks().passOn(Binding::inherited), task);
  }

  /** Like {@link #inherit(Callable)}, for a task without a result. Fits Spring's TaskDecorator. */
  public Runnable inherit(Runnable task) {
    return withContext(threadLocks().passOn(Binding::inherited), task);
  }

  /**
   * Runs work that needs no lock, such as a request or the record of a loss. A fenced data source
   * runs its statements unfenced, except under the locks that the work takes itself. The calling
   * thread's locks stay held, and a transaction that already has their tickets keeps them.
   *
   * <p>Of the work on other threads, this covers only the tasks that are given to {@link
   * #lend(Callable)} or {@link #inherit(Callable)} here, for as long as they run.
   */
  public <T, E extends Exception> T withoutLocks(Work<T, E> work) throws E {
    return threadLocks().withoutLocks(work);
  }

  /** Is {@link #withoutLocks(Work)} for work without a result. */
  public <E extends Exception> void withoutLocks(Task<E> task) throws E {
    threadLocks()
        .withoutLocks(() -> {
          task.run();
          return null;
        });
  }

  /** Returns the state of the connection to the cell, without waiting. */
  public ConnectionState state() {
    return engine.state();
  }

  /**
   * Makes this client lose the lock of this name as if an operator had broken it, so that a test
   * can reach the code that handles a loss. Returns false if the client does not hold the lock.
   */
  public boolean simulateLoss(String name) {
    var loss = new Session.Loss(LockLostException.Reason.BROKEN, "a test simulated its loss");
    return engine.apply(now -> {
      List<Hold> held =
          engine.holds.stream()
              .filter(hold -> hold.grants.stream().anyMatch(it -> it.name().equals(name)))
              .filter(hold -> hold.loss() == null)
              .toList();
      held.forEach(hold -> hold.abandon(loss));
      return !held.isEmpty();
    });
  }

  /**
   * Ends all waits, and releases all locks that are not {@linkplain LockRequest#keptAtClose kept}.
   * Their guards report a loss. This does not wait for work or open transactions, so stop those
   * first.
   */
  @Override
  public void close() {
    engine.close();
  }

  ThreadLocks threadLocks() {
    return engine.threadLocks.get();
  }

  Runnable withContext(Context context, Runnable task) {
    Objects.requireNonNull(task);
    return () ->
        threadLocks()
            .with(
                context,
                () -> {
                  task.run();
                  return null;
                });
  }

  <T> Callable<T> withContext(Context context, Callable<T> task) {
    Objects.requireNonNull(task);
    return () -> threadLocks().with(context, task::call);
  }

  private LockRequest one(String name, Mode mode, int permits) {
    return new LockRequest(this, new Wants(Kind.ONE, List.of(new Wants.Want(name, mode, permits))));
  }

  private LockRequest several(Kind kind, List<LockRequest> locks) {
    List<Wants.Want> each = new ArrayList<>();
    for (LockRequest lock : locks) {
      if (lock.client != this || lock.wants.kind() != Kind.ONE || lock.hasOptions()) {
        throw new IllegalArgumentException(
            "allOf and anyOf combine only single locks of this client: set options only on the"
                + " result, not on each lock");
      }
      each.addAll(lock.wants.each());
    }
    return new LockRequest(this, new Wants(kind, each));
  }

  /** Work with a result, whose checked exception keeps its type. */
  @FunctionalInterface
  public interface Work<T, E extends Exception> {
    /** Does the work. */
    T run() throws E;
  }

  /** Work without a result, whose checked exception keeps its type. */
  @FunctionalInterface
  public interface Task<E extends Exception> {
    /** Does the work. */
    void run() throws E;
  }

  /** The settings of a client. */
  public static final class Builder {
    private static final Duration TTL_MIN = Duration.ofMillis(500);
    private static final Duration TIME_MAX = Duration.ofDays(1);
    private static final int RENEWALS_PER_TTL = 3;

    /** Keeps the request within a frame. The cell checks the exact limits. */
    private static final int ABOUT_CHARS_MAX = 4096;

    private final Map<String, String> labels = new TreeMap<>();
    private Path config;
    private long ttl = 10_000;
    private long timeout = 10_000;
    private String description = ThisProcess.describe();
    private boolean connectsInBackground;
    private Resolver.Lookup lookup = InetAddress::getAllByName;

    private Builder() {}

    /** Reads this client.toml instead of the configuration that the environment names. */
    public Builder config(Path file) {
      this.config = Objects.requireNonNull(file);
      return this;
    }

    /** Sets how long locks outlive a dead or paused process: 500 ms to 24 h, by default 10 s. */
    public Builder ttl(Duration ttl) {
      this.ttl = millis("the TTL", ttl, TTL_MIN);
      return this;
    }

    /** Sets how long the cell may take for its first answer to a call, by default 10 s. */
    public Builder timeout(Duration timeout) {
      this.timeout = millis("the timeout", timeout, Duration.ofMillis(1));
      return this;
    }

    /** Sets the text that {@code lockd sessions} and {@code lockd who} show for this client. */
    public Builder description(String description) {
      this.description = Objects.requireNonNull(description);
      return this;
    }

    /** Adds a label, by which operators select sessions. */
    public Builder label(String key, String value) {
      labels.put(key, Objects.requireNonNull(value));
      return this;
    }

    /**
     * Makes {@link #connect} return at once, so that a service can start while the cell is down.
     * The client keeps trying without any call, and {@link Lockd#state} shows when it has
     * succeeded. An invalid configuration still fails at once. A refused certificate is reported by
     * the state and by each call that needs the cell. If the client has not connected after the
     * {@link #timeout}, it logs the cause once.
     */
    public Builder connectInBackground() {
      this.connectsInBackground = true;
      return this;
    }

    /**
     * Connects and opens a session. Without {@link #config}, the configuration is $LOCKD_IDENTITY,
     * the file $LOCKD_CONFIG, or ./client.toml.
     *
     * @throws LockdException if the configuration is invalid, or, without {@link
     *     #connectInBackground}, if the cell refuses or does not answer
     */
    public Lockd connect() {
      if (description.length() + labels.toString().length() > ABOUT_CHARS_MAX) {
        throw new IllegalArgumentException(
            "the description and labels are too long for a session: together they may have "
                + ABOUT_CHARS_MAX
                + " characters");
      }
      Path file = config;
      long lease = LeaseClock.lease(ttl);
      var settings =
          new Session.Settings(
              ttl, lease, ttl / RENEWALS_PER_TTL, description, new TreeMap<>(labels));
      Engine engine =
          new Engine(() -> Config.load(file, System.getenv()), lookup, settings, timeout);
      try {
        Session first = engine.start();
        if (!connectsInBackground) {
          engine.awaitOpened(first);
        }
        // Until here, the caller has learnt of an unreachable cell by an exception.
        engine.warnOfOutages();
        return new Lockd(engine);
      } catch (InterruptedException _) {
        engine.close();
        Thread.currentThread().interrupt();
        throw new LockdException(LockdException.Code.UNAVAILABLE, "interrupted while connecting");
      } catch (LockdException e) {
        engine.close();
        throw e;
      }
    }

    /** Replaces the name service, for tests. */
    Builder lookup(Resolver.Lookup lookup) {
      this.lookup = lookup;
      return this;
    }

    private static long millis(String name, Duration time, Duration min) {
      if (time.compareTo(min) < 0 || time.compareTo(TIME_MAX) > 0) {
        throw new IllegalArgumentException(
            name + " must be between " + min.toMillis() + " ms and 24 h");
      }
      return time.toMillis();
    }
  }
}
