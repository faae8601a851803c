package lockd;

import java.util.function.LongSupplier;

/**
 * Measures leases in milliseconds. The monotonic clock stops while the machine is suspended, so
 * this clock adds each forward jump of the wall clock. A jump for another reason only ends leases
 * early. Not thread-safe.
 */
final class LeaseClock {
  /** A smaller difference between the two clocks is noise from reading one after the other. */
  private static final long JUMP_MIN_MS = 50;

  /** The engine reads this clock every second, so a longer gap means a frozen process. */
  private static final long FREEZE_MIN_MS = 2000;

  private static final int READS_MAX = 4;

  private final LongSupplier monotonic;
  private final LongSupplier wall;
  private long lastMonotonic;
  private long lastWall;
  private long now;

  /** The time at which the last freeze of this process ended. Any thread may read it. */
  volatile long thawedAt;

  LeaseClock() {
    this(() -> Math.floorDiv(System.nanoTime(), 1_000_000), System::currentTimeMillis);
  }

  LeaseClock(LongSupplier monotonic, LongSupplier wall) {
    this.monotonic = monotonic;
    this.wall = wall;
    this.lastWall = wall.getAsLong();
    this.lastMonotonic = monotonic.getAsLong();
  }

  /**
   * Returns the lease for a TTL. It allows for an error of 1 % in this clock and in the cell's, and
   * for a time daemon that slows this clock by another 10 %.
   */
  static long lease(long ttl) {
    long exact = ttl * 990 / 1010 - 2;
    return exact - exact / 10;
  }

  long now() {
    long before;
    long after = monotonic.getAsLong();
    long wallPassed;
    int reads = 0;
    // A pause between the two clock readings, such as a garbage collection, would look like a clock
    // jump.
    do {
      before = after;
      wallPassed = wall.getAsLong() - lastWall;
      after = monotonic.getAsLong();
    } while (after - before > 1 && ++reads < READS_MAX);
    long passed = after - lastMonotonic;
    lastWall += wallPassed;
    lastMonotonic += passed;
    long step = wallPassed > passed + JUMP_MIN_MS ? wallPassed : passed;
    now += step;
    if (step >= FREEZE_MIN_MS) {
      thawedAt = now;
    }
    return now;
  }
}
