package lockd;

import java.util.Comparator;
import java.util.TreeSet;

/**
 * The current session's holds that have a {@linkplain LockRequest#atMost limit} and are not
 * released. The limits are times of the {@link LeaseClock}, which unlike {@link Timers} counts a
 * suspend of the machine. The engine's monitor guards this object.
 */
final class Limits {
  private final TreeSet<Hold> holds =
      new TreeSet<>(
          Comparator.<Hold>comparingLong(hold -> hold.limit)
              .thenComparingLong(hold -> hold.grants.getFirst().token()));

  void add(Hold hold) {
    if (hold.limit != Session.NEVER) {
      holds.add(hold);
    }
  }

  void remove(Hold hold) {
    holds.remove(hold);
  }

  void clear() {
    holds.clear();
  }

  /** Returns the earliest limit. */
  long due() {
    return holds.isEmpty() ? Session.NEVER : holds.first().limit;
  }

  /** Ends the holds whose limit has passed. Can be repeated after an {@link OutOfMemoryError}. */
  void enforce(long now) {
    while (now >= due()) {
      Hold overdue = holds.first();
      overdue.endAtLimit(now);
      holds.remove(overdue);
    }
  }
}
