package lockd;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Optional;

/**
 * Describes one or more locks, and acquires them. It is immutable, holds nothing by itself, and can
 * be used any number of times by any thread. Waiters are served in the order of their arrival.
 *
 * <p>All acquisitions throw {@link LockdException} if the cell refuses or does not answer.
 */
public final class LockRequest {
  private static final int METADATA_BYTES_MAX = 4096;
  private static final Duration DELAY_MAX = Duration.ofSeconds(60);

  /** Longer waits and limits are shortened to this, so that deadlines cannot overflow. */
  private static final Duration WAIT_MAX = Duration.ofDays(3650);

  final Lockd client;
  final Wants wants;
  final byte[] metadata;
  final long delay;

  /** The longest hold in milliseconds, or {@link Session#NEVER}. */
  final long atMost;

  final boolean isKeptAtClose;
  final boolean waitsForRelease;

  LockRequest(Lockd client, Wants wants) {
    this(client, wants, new byte[0], 0, Session.NEVER, false, true);
  }

  private LockRequest(
      Lockd client,
      Wants wants,
      byte[] metadata,
      long delay,
      long atMost,
      boolean isKeptAtClose,
      boolean waitsForRelease) {
    if (delay > 0 && atMost != Session.NEVER) {
      throw new IllegalArgumentException(
          "atMost and withDelayAfterExpiry cannot be combined, because the release at the limit"
              + " would skip the delay: omit one of them");
    }
    this.client = client;
    this.wants = wants;
    this.metadata = metadata;
    this.delay = delay;
    this.atMost = atMost;
    this.isKeptAtClose = isKeptAtClose;
    this.waitsForRelease = waitsForRelease;
  }

  /** Returns a request that shows this text, of at most 4,096 bytes, in {@code lockd who}. */
  public LockRequest withMetadata(String text) {
    byte[] bytes = text.getBytes(UTF_8);
    if (bytes.length > METADATA_BYTES_MAX) {
      throw new IllegalArgumentException(
          "metadata may have at most " + METADATA_BYTES_MAX + " bytes");
    }
    return new LockRequest(client, wants, bytes, delay, atMost, isKeptAtClose, waitsForRelease);
  }

  /**
   * Returns a request whose lock stays closed this long, at most 60 s, after the holder's session
   * has expired. That lets writes in flight reach storage that has no fence. A release is not
   * delayed, and a holder that is paused for longer than the delay can still write late.
   */
  public LockRequest withDelayAfterExpiry(Duration delay) {
    if (delay.isNegative() || delay.compareTo(DELAY_MAX) > 0) {
      throw new IllegalArgumentException("the delay after expiry must be between 0 and 60 s");
    }
    return new LockRequest(
        client, wants, metadata, delay.toMillis(), atMost, isKeptAtClose, waitsForRelease);
  }

  /**
   * Returns a request whose lock is held for at most this time, so that a holder that hangs is
   * replaced. Without a limit, the client renews the lock for as long as the program runs.
   *
   * <p>The limit counts from the grant. When it has passed, the lock is lost with the reason {@link
   * LockLostException.Reason#HELD_TOO_LONG}, and the client releases it, even if a fenced
   * transaction is still open. That transaction ends when the next holder presents its ticket. The
   * holder's thread is not interrupted, so work that is not fenced can overlap with the next
   * holder's.
   *
   * <p>A thread that takes the lock again while its open transaction still keeps it gets the new
   * request's limit, counted from that call, or its lack of one. A reentry keeps the earlier limit.
   *
   * @throws IllegalArgumentException if the limit is not positive, or if the request has a
   *     {@linkplain #withDelayAfterExpiry delay after expiry}, which the release would skip
   */
  public LockRequest atMost(Duration limit) {
    if (limit.isNegative() || limit.isZero()) {
      throw new IllegalArgumentException(
          "atMost is " + limit + ": give a positive limit, or omit the option");
    }
    long millis = Math.max(1, clampedMillis(limit));
    return new LockRequest(client, wants, metadata, delay, millis, isKeptAtClose, waitsForRelease);
  }

  /**
   * Returns a request whose lock {@link Lockd#close} does not release, for a job that may still run
   * during a shutdown. The lock is renewed until its guard is closed or the process exits.
   */
  public LockRequest keptAtClose() {
    return new LockRequest(client, wants, metadata, delay, atMost, true, waitsForRelease);
  }

  /**
   * Returns a request whose release does not wait for the cell's confirmation, and so reports only
   * a loss that the client already knows. Other clients may find the lock held for a moment.
   */
  public LockRequest releasedWithoutWaiting() {
    return new LockRequest(client, wants, metadata, delay, atMost, isKeptAtClose, false);
  }

  /** Waits for the lock without a limit. An interrupt gives up the place in the queue. */
  public Guard acquire() throws InterruptedException {
    return new Acquisition(this, Session.NEVER).runInterruptibly().orElseThrow();
  }

  /** Acquires the lock only if it is free and has no waiters. */
  public Optional<Guard> tryAcquire() {
    return new Acquisition(this, 0).run();
  }

  /** Waits at most {@code wait} in the queue. Gives up at once if the wait would be a deadlock. */
  public Optional<Guard> tryAcquire(Duration wait) throws InterruptedException {
    return new Acquisition(this, clampedMillis(wait)).runInterruptibly();
  }

  /** Returns a view of this lock that is reentrant by thread. */
  public ReentrantView asLock() {
    return new ReentrantView(this);
  }

  @Override
  public String toString() {
    return "LockRequest[" + wants + "]";
  }

  /** Returns whether any option differs from its default. */
  boolean hasOptions() {
    return metadata.length > 0
        || delay > 0
        || atMost != Session.NEVER
        || isKeptAtClose
        || !waitsForRelease;
  }

  private static long clampedMillis(Duration time) {
    return time.isNegative() ? 0 : (time.compareTo(WAIT_MAX) > 0 ? WAIT_MAX : time).toMillis();
  }
}
