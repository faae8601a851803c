package lockd;

import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;

/**
 * A distributed lock as a {@link Lock} that is reentrant by thread. All views of the same lock from
 * one client share their counts, and reentering sends nothing to the cell.
 *
 * <p>Unlike a local lock, this one can be lost. Reentering it then throws {@link
 * LockLostException}, and so does the last {@link #unlock}, after it has freed the thread.
 */
public final class ReentrantView implements Lock {
  /** A guard, and the number of times that its thread has locked it. */
  static final class Entry {
    private final Guard guard;
    private long count = 1;

    private Entry(Guard guard) {
      this.guard = guard;
    }
  }

  private final LockRequest request;

  ReentrantView(LockRequest request) {
    this.request = request;
  }

  @Override
  public void lock() {
    if (!reenter()) {
      enter(Optional.of(new Acquisition(request, Session.NEVER).run().orElseThrow()));
    }
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    checkInterrupt();
    if (!reenter()) {
      enter(Optional.of(request.acquire()));
    }
  }

  @Override
  public boolean tryLock() {
    return reenter() || enter(request.tryAcquire());
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    checkInterrupt();
    return reenter() || enter(request.tryAcquire(Duration.ofMillis(unit.toMillis(time))));
  }

  @Override
  public void unlock() {
    Entry entry = entry();
    if (--entry.count == 0) {
      entered().remove(request.wants);
      entry.guard.close();
    }
  }

  /** Always throws {@link UnsupportedOperationException}. */
  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("a lockd lock does not support newCondition()");
  }

  /**
   * Returns the calling thread's guard, for its token or to add a loss listener. Do not close it.
   *
   * @throws IllegalMonitorStateException if the thread has not locked this lock
   */
  public Guard guard() {
    return entry().guard;
  }

  private boolean reenter() {
    Entry entry = entered().get(request.wants);
    if (entry != null) {
      entry.guard.check();
      entry.count++;
      // Code in `withoutLocks` that takes the lock again needs its ticket.
      entry.guard.home.setAside.remove(entry.guard);
    }
    return entry != null;
  }

  private boolean enter(Optional<Guard> acquired) {
    acquired.ifPresent(guard -> entered().put(request.wants, new Entry(guard)));
    return acquired.isPresent();
  }

  private Entry entry() {
    Entry entry = entered().get(request.wants);
    if (entry == null) {
      throw new IllegalMonitorStateException("this thread does not hold lock " + request.wants);
    }
    return entry;
  }

  private Map<Wants, Entry> entered() {
    return request.client.threadLocks().entered;
  }

  private static void checkInterrupt() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }
}
