package lockd.integration;

import java.util.Objects;
import java.util.concurrent.locks.Lock;
import lockd.Lockd;
import lockd.ReentrantView;
import org.springframework.integration.support.locks.ExpirableLockRegistry;

/**
 * Gives Spring Integration its locks from lockd. They are {@linkplain ReentrantView reentrant by
 * thread}, need no renewal by the caller, and give their tickets to the thread's transactions on a
 * {@linkplain Lockd#fence fenced data source}. Closing the client does not take them from running
 * work.
 */
public final class LockdLockRegistry implements ExpirableLockRegistry<Lock> {
  private final Lockd client;
  private final String prefix;

  /** Creates a registry that uses its keys as the names of locks. */
  public LockdLockRegistry(Lockd client) {
    this(client, "");
  }

  /** Creates a registry that puts {@code prefix} in front of each key. */
  public LockdLockRegistry(Lockd client, String prefix) {
    this.client = Objects.requireNonNull(client);
    this.prefix = Objects.requireNonNull(prefix);
  }

  /** Returns the lock that is named by the key's {@code toString()}, in every process alike. */
  @Override
  public ReentrantView obtain(Object key) {
    String name = key.toString();
    if (name.equals(key.getClass().getName() + "@" + Integer.toHexString(key.hashCode()))) {
      throw new IllegalArgumentException(
          "a key of "
              + key.getClass()
              + " has no toString() that names it in every process: use a String");
    }
    return client.exclusive(prefix + name).keptAtClose().asLock();
  }

  /** Does nothing, because this registry keeps no state for a lock that is not held. */
  @Override
  public void expireUnusedOlderThan(long age) {}
}
