package lockd.shedlock;

import java.time.Duration;
import java.time.Instant;
import java.util.Objects;
import java.util.Optional;
import lockd.Guard;
import lockd.Lockd;
import lockd.TimedLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Gives ShedLock its locks from lockd. A task's transactions on a {@linkplain Lockd#fence fenced
 * data source} present the ticket of the task's lock.
 *
 * <ul>
 *   <li>{@code lockAtMostFor} takes the lock from a task that is still running, whose further
 *       statements on a fenced data source then fail. Its other work continues. The lock of a dead
 *       process is free after the client's TTL.
 *   <li>{@code lockAtLeastFor} keeps other runs out, also after this process has ended. {@link
 *       TimedLock} lists the conditions.
 *   <li>{@code extend} counts both times from now, under the same token. It fails after a loss.
 *   <li>A thread that calls {@link #lock} itself detaches the {@link #guard} before it hands the
 *       lock over or leaves it to expire. Otherwise the thread keeps the ticket, and its statements
 *       fail once the lock has expired, also in a later run.
 * </ul>
 */
public final class LockdLockProvider implements ExtensibleLockProvider {
  private final Lockd client;
  private final String prefix;

  /** Creates a provider that uses ShedLock's names as they are. */
  public LockdLockProvider(Lockd client) {
    this(client, "");
  }

  /** Creates a provider that puts {@code prefix} in front of each name. */
  public LockdLockProvider(Lockd client, String prefix) {
    this.client = Objects.requireNonNull(client);
    this.prefix = Objects.requireNonNull(prefix);
  }

  /**
   * Returns the guard of a lock from this class, for {@link Guard#detach} and {@link Guard#call}.
   * Unlock the lock, and do not close the guard.
   */
  public static Guard guard(SimpleLock lock) {
    if (lock instanceof TaskLock own) {
      return own.lock().guard();
    }
    throw new IllegalArgumentException("pass a lock that LockdLockProvider.lock has returned");
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    String name = prefix + configuration.getName();
    Instant now = ClockProvider.now();
    Optional<TimedLock> lock =
        TimedLock.tryAcquire(
            client,
            name,
            Duration.between(now, configuration.getLockAtMostUntil()),
            Duration.between(now, configuration.getLockAtLeastUntil()));
    return lock.map(TaskLock::new);
  }

  /** The lock of one run of a task. */
  private record TaskLock(TimedLock lock) implements SimpleLock {
    @Override
    public Optional<SimpleLock> extend(Duration atMostFor, Duration atLeastFor) {
      // The constructor checks the two times.
      new LockConfiguration(ClockProvider.now(), lock.guard().name(), atMostFor, atLeastFor);
      return lock.extend(atMostFor, atLeastFor) ? Optional.of(this) : Optional.empty();
    }

    @Override
    public void unlock() {
      lock.unlock();
    }
  }
}
