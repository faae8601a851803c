package lockd;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * A held lock, or several that were acquired together. Close it to release them.
 *
 * <p>A guard belongs to the thread that acquired it: until it is closed or {@linkplain #detach
 * detached}, that thread's transactions on a {@linkplain Lockd#fence fenced data source} present
 * its tickets. Any thread may call its methods.
 */
public final class Guard implements AutoCloseable {
  final Hold hold;
  final ThreadLocks home;

  /** The acquiring thread's binding. */
  final Binding binding;

  /** The acquiring thread's bindings to ended grants, which this guard hides while it is open. */
  volatile List<Binding> replaced;

  /** Whether this guard is a term of an {@link Election}. */
  volatile boolean isLeader;

  private final Lockd client;
  private final AtomicBoolean isClosed = new AtomicBoolean();

  Guard(Lockd client, Hold hold, ThreadLocks home) {
    this.client = client;
    this.hold = hold;
    this.home = home;
    this.binding = new Binding(this, home.placeOf(this));
    this.replaced = home.borrowed.stream().filter(it -> it.isReplacedBy(hold)).toList();
    home.guards.add(this);
  }

  /**
   * Returns the granted locks, lowest token first. Only {@link Lockd#allOf} has more than one. To
   * present tickets yourself, call {@link #tickets}: work under a {@link Grant#ticket} is missing
   * from the lock's {@link Outcome}.
   */
  public List<Grant> grants() {
    return hold.grants;
  }

  /** Returns the name of the first granted lock, which tells the choice of {@link Lockd#anyOf}. */
  public String name() {
    return grants().getFirst().name();
  }

  /** Returns the fencing token of the first granted lock. */
  public long token() {
    return grants().getFirst().token();
  }

  /**
   * Returns the tickets of the locks that are not shared, in the form that a gateway takes. The
   * client cannot see the work under them, so the lock's {@link Outcome} is unknown from now on.
   */
  public String tickets() {
    hold.expose();
    return Grant.tickets(grants().stream());
  }

  /**
   * Returns a JDBC URL or a user name with these locks in front of the user, for a library that
   * makes its own pool. A gateway fences all work of a connection that logs in with it, so close
   * that pool with the guard. The lock's {@link Outcome} is unknown from now on.
   *
   * @throws IllegalArgumentException if the value has no user, or cannot be read with certainty
   * @throws IllegalStateException if a lock is shared
   */
  public String login(String url) {
    String login = Login.of(grants(), hold.wants::isSemaphore, url);
    hold.expose();
    return login;
  }

  /**
   * Returns whether the client considers the lock held, as {@link #check} does. Once false, it
   * stays false.
   */
  public boolean isHeld() {
    return !isClosed.get() && hold.loss() == null;
  }

  /**
   * Checks that the client considers the lock held. This reads the clock, so the first call after a
   * pause of the process reports a lease or a limit that has run out. The exceptions of {@link
   * #remaining} apply, and the process can be paused again before its next write. Only a fence
   * refuses that write.
   *
   * @throws LockLostException if the lock was lost or released
   */
  public void check() {
    if (isClosed.get()) {
      throw hold.lost(Hold.RELEASED);
    }
    hold.check();
  }

  /**
   * Returns how long the lock stays held if no further renewal succeeds, at most until its
   * {@linkplain LockRequest#atMost limit}.
   *
   * <p>The lock can pass on earlier if an operator uses {@code lockd break --now}, or if the
   * machine's clocks stand still, as they can while a virtual machine is paused or moved.
   */
  public Duration remaining() {
    return Duration.ofMillis(isClosed.get() ? 0 : hold.remainingMillis());
  }

  /**
   * Adds a listener for the loss of the lock, also for one that has already happened. The listener
   * runs at most once, on a thread of its own, and not for a lock that was held until its release.
   * The next holder may have the lock before the listener runs.
   */
  public Guard onLost(Consumer<? super LockLostException> listener) {
    Objects.requireNonNull(listener);
    hold.onLost(listener::accept);
    return this;
  }

  /**
   * Takes this guard from the thread that acquired it, and keeps the lock. Call it before that
   * thread turns to unrelated work, which would otherwise write under this lock's ticket. The
   * thread that takes over runs its work in {@link #call}, and closes the guard:
   *
   * <pre>{@code
   * Guard guard = client.exclusive("orders/42").acquire().detach();
   * executor.submit(() -> {
   *   try (guard) {
   *     return guard.call(() -> ship(42));
   *   }
   * });
   * }</pre>
   *
   * <p>As always, {@link #close} can report a loss after the work has committed.
   */
  public Guard detach() {
    if (home.guards.remove(this)) {
      home.changeOwner();
    }
    return this;
  }

  /**
   * Runs {@code work} on the calling thread, whose transactions meanwhile present this guard's
   * tickets too. The {@link Outcome} of an error in it covers only those transactions. If the work
   * throws, the tasks that have {@linkplain Lockd#inherit inherited} the lock from it are refused.
   *
   * @throws LockLostException if the lock is no longer held; the work has then not started
   */
  public <T> T call(Callable<T> work) throws Exception {
    ThreadLocks thread = client.threadLocks();
    return hold.runTask(
        thread,
        this::check,
        () -> {
          Binding block = new Binding(this, thread.placeOf(this));
          try {
            return thread.with(thread.only(block), work::call);
          } catch (Exception | Error e) {
            block.hasFailed().set(true);
            throw e;
          }
        });
  }

  /**
   * Returns a task that has this guard's tickets on any thread: see {@link Lockd#lend(Callable)}.
   */
  public <T> Callable<T> lend(Callable<T> task) {
    return client.withContext(client.threadLocks().only(binding.lent()), task);
  }

  /** Is {@link #lend(Callable)} for a task without a result. */
  public Runnable lend(Runnable task) {
    return client.withContext(client.threadLocks().only(binding.lent()), task);
  }

  /**
   * Returns the number of transactions and auto-commit statements that have presented this lock. A
   * test can assert with it that a job uses the fenced data source.
   */
  public long fencedTransactions() {
    return hold.fencedTransactions.get();
  }

  /**
   * Takes the lock from work that is still running: releases it now, without waiting, and treats it
   * as lost for this reason. Work that is not fenced can then overlap with the next holder's. The
   * guard must still be closed.
   */
  public void abandon(String reason) {
    if (!isClosed.get()) {
      hold.abandon(new Session.Loss(LockLostException.Reason.RELEASED, reason));
    }
  }

  /**
   * Releases the lock, and waits until the cell confirms it or the lease ends. If an open
   * transaction has run under the lock, or the thread is in a JPA transaction, this returns at
   * once, and the end of that transaction releases it, or its {@linkplain LockRequest#atMost limit}
   * does. {@link LockRequest#releasedWithoutWaiting} omits the wait too. Further calls do nothing.
   *
   * <p>Without Spring, flush JPA's changes first. The client then recognises a JPA transaction only
   * by the classes on the stack that borrow its connection.
   *
   * @throws LockLostException if the lock was lost before its release was confirmed
   */
  @Override
  public void close() {
    if (!isClosed.getAndSet(true)) {
      try {
        ThreadLocks thread = client.threadLocks();
        boolean wasBound = home.guards.remove(this) && thread == home;
        if (wasBound || thread.borrowed.stream().anyMatch(it -> it.guard() == this)) {
          keepForJpa(thread);
        }
      } finally {
        replaced = List.of();
        hold.closeGuard();
      }
    }
  }

  @Override
  public String toString() {
    return "Guard" + grants();
  }

  boolean isClosed() {
    return isClosed.get();
  }

  /** Closes a guard under which no work has run. */
  void discard() {
    home.guards.remove(this);
    try {
      close();
    } catch (LockLostException _) {
      // No work depended on the lock.
    }
  }

  void keepForJpa(ThreadLocks thread) {
    if (client.hasFence) {
      Jpa.keep(hold, thread);
    }
  }
}
