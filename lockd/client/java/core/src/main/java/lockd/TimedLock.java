package lockd;

import static java.lang.System.Logger.Level.WARNING;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.Future;
import java.util.concurrent.locks.ReentrantLock;

/**
 * The lock of one run of a scheduled job, with a longest and a shortest duration. The adapter for
 * ShedLock is built on it. Any thread may call its methods.
 *
 * <ul>
 *   <li>After {@code atMostFor}, the lock is taken from a job that still runs. The job is not
 *       interrupted, so its unfenced work can overlap with the next run.
 *   <li>Before {@code atLeastFor} has passed, no other run starts, even if this process has ended.
 *       That needs agreeing wall clocks and a record in the lock {@code NAME:at-least}; the client
 *       warns if it cannot make one. Beyond 24 hours, it also needs a running instance that renews
 *       the record.
 *   <li>{@link Lockd#close} does not take the lock from a running job.
 * </ul>
 */
public final class TimedLock {
  /** Longer times are shortened to this, so that deadlines cannot overflow. */
  private static final Duration TIME_MAX = Duration.ofDays(36_500);

  private final Lockd client;
  private final Guard guard;
  private final Cooldown cooldown;

  /** Orders the calls that wait for the cell. The timer needs only this object's monitor. */
  private final ReentrantLock calls = new ReentrantLock();

  private Future<?> expiry;
  private long extensions;
  private long keepUntil;
  private boolean isUnlocked;
  private volatile boolean hasExpired;

  private TimedLock(Lockd client, Guard guard) {
    this.client = client;
    this.guard = guard;
    this.cooldown = new Cooldown(client, guard.name());
  }

  /** Acquires the lock if it is free, and the {@code atLeastFor} of its last run has passed. */
  public static Optional<TimedLock> tryAcquire(
      Lockd client, String name, Duration atMostFor, Duration atLeastFor) {
    long now = System.currentTimeMillis();
    long expireAt = now + millis(atMostFor);
    long keepUntil = now + millis(atLeastFor);
    return client
        .exclusive(name)
        .keptAtClose()
        .tryAcquire()
        .map(guard -> new TimedLock(client, guard))
        .filter(lock -> lock.start(expireAt, keepUntil));
  }

  /** Returns the guard, for its token or to {@linkplain Guard#call lend} it. Do not close it. */
  public Guard guard() {
    return guard;
  }

  /** Returns whether {@code atMostFor} has passed before {@link #unlock}. */
  public boolean hasExpired() {
    return hasExpired;
  }

  /** Counts both times from now, under the same token. Returns false if the lock is not held. */
  public boolean extend(Duration atMostFor, Duration atLeastFor) {
    long now = System.currentTimeMillis();
    calls.lock();
    try {
      return schedule(now + millis(atMostFor))
          && ask(() -> keepAtLeastUntil(now + millis(atLeastFor)));
    } finally {
      calls.unlock();
    }
  }

  /** Ends the run. A loss is only logged, because an exception would hide the job's own. */
  public void unlock() {
    calls.lock();
    try {
      if (stopExpiry()) {
        if (guard.isHeld() && System.currentTimeMillis() < keepUntil) {
          // The cooldown may have no record, as under a restricted certificate, or one that
          // needs renewing.
          linger(guard.hold.pin(null));
          guard.home.changeOwner();
        }
        guard.close();
      }
    } catch (LockLostException e) {
      Engine.LOG.log(WARNING, "a task has lost its lock before its end: {0}", e.getMessage());
    } finally {
      calls.unlock();
    }
  }

  private boolean start(long expireAt, long until) {
    boolean mayRun = false;
    try {
      mayRun = ask(() -> !cooldown.isActive() && keepAtLeastUntil(until)) && schedule(expireAt);
      return mayRun;
    } finally {
      if (!mayRun) {
        guard.discard();
      }
    }
  }

  private boolean keepAtLeastUntil(long until) throws InterruptedException {
    cooldown.set(until);
    keepUntil = until;
    return guard.isHeld();
  }

  private synchronized boolean schedule(long expireAt) {
    if (isUnlocked || !guard.isHeld()) {
      return false;
    }
    if (expiry != null) {
      expiry.cancel(false);
    }
    long extension = ++extensions;
    long left = expireAt - System.currentTimeMillis();
    expiry = Timers.schedule(() -> expire(extension), left);
    return true;
  }

  private synchronized boolean stopExpiry() {
    boolean wasLocked = !isUnlocked;
    isUnlocked = true;
    expiry.cancel(false);
    return wasLocked;
  }

  private synchronized void expire(long extension) {
    if (extension == extensions && !isUnlocked) {
      hasExpired = true;
      String text = "the task ran longer than lockAtMostFor, which must exceed its longest run";
      guard.hold.abandon(new Session.Loss(LockLostException.Reason.HELD_TOO_LONG, text));
    }
  }

  /** Holds the lock, without a ticket, until {@link #keepUntil}. */
  private void linger(Hold.Pin pin) {
    long left = keepUntil - System.currentTimeMillis();
    if (left <= Cooldown.REFRESH_MS || pin.hold().loss() != null) {
      Timers.schedule(pin::end, pin.hold().loss() == null ? left : 0);
      return;
    }
    Runnable refresh =
        () -> {
          try {
            ask(cooldown::isActive);
          } catch (LockdException e) {
            String text =
                "cannot renew the record of lockAtLeastFor, which keeps the task from running again"
                    + " too soon, and will retry in an hour: {0}";
            Engine.LOG.log(WARNING, text, e.getMessage());
          } finally {
            linger(pin);
          }
        };
    Timers.schedule(() -> client.engine.threads.execute(refresh), Cooldown.REFRESH_MS);
  }

  private interface Question {
    boolean ask() throws InterruptedException;
  }

  /** Asks the cell, also on a thread that was interrupted before. */
  private boolean ask(Question question) {
    boolean wasInterrupted = Thread.interrupted();
    try {
      return question.ask();
    } catch (InterruptedException _) {
      wasInterrupted = true;
      String text = "interrupted while waiting for lock " + guard.name();
      throw new LockdException(LockdException.Code.UNAVAILABLE, text);
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private static long millis(Duration time) {
    return time.isNegative() ? 0 : (time.compareTo(TIME_MAX) > 0 ? TIME_MAX : time).toMillis();
  }
}
