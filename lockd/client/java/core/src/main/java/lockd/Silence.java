package lockd;

/**
 * Decides when to ping a node, and when to search for another. TCP would take minutes to notice a
 * frozen or unreachable node. Has no I/O; times are milliseconds.
 */
final class Silence {
  private static final long PROBE_MS = 100;
  private static final long TIMEOUT_MIN_MS = 500;

  /** Leaves time to reach a relay within two seconds. */
  private static final long TIMEOUT_MAX_MS = 750;

  private static final long WAITING_PULSE_MS = 1000;
  private static final long IDLE_PULSE_MS = 4000;

  private final long timeout;
  private long lastSent;

  /** The time of the first frame that was sent since the node was last heard. */
  private long owedSince = Session.NEVER;

  private long pingedAt = Session.NEVER;

  /** Starts to watch a node. One that was slow to greet is busy or distant, and gets longer. */
  Silence(long now, long roundTrip) {
    this.lastSent = now;
    this.timeout = Math.clamp(2 * roundTrip, TIMEOUT_MIN_MS, TIMEOUT_MAX_MS);
  }

  void sent(long now) {
    lastSent = now;
    owedSince = Math.min(owedSince, now);
  }

  void pinged(long now) {
    sent(now);
    pingedAt = now;
  }

  void heard() {
    owedSince = Session.NEVER;
    pingedAt = Session.NEVER;
  }

  long pingDue(boolean isWaiting) {
    long pulse = lastSent + (isWaiting ? WAITING_PULSE_MS : IDLE_PULSE_MS);
    return pingedAt == Session.NEVER ? Math.min(owedSince + PROBE_MS, pulse) : Session.NEVER;
  }

  /** Counts from the ping, so that a pause of this process is rarely blamed on the node. */
  long silentAt() {
    return Math.max(owedSince + timeout, pingedAt + timeout - PROBE_MS);
  }
}
