package lockd;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.function.Consumer;
import java.util.function.LongSupplier;
import lockd.LockLostException.Reason;

/**
 * Asks the cell to expire each session whose lease has run out, once nothing uses its locks. After
 * an outage the cell renews all sessions, so the client would wait a TTL behind its own.
 *
 * <p>Release and Close would skip a lock's delay after an expiry, so this sends the query Expire.
 * Has no I/O; times are milliseconds. Not thread-safe.
 */
final class LostSessions {
  private static final long RETRY_MIN_MS = 50;
  private static final long RETRY_MAX_MS = 1000;

  /** A session with its users, whose unfenced work may still be stopping after a loss. */
  static final class Usage {
    final Set<Object> users = new HashSet<>();
    private final Session session;
    private boolean isHandled;

    Usage(Session session) {
      this.session = session;
    }
  }

  private static final class Expiry {
    private final long session;
    private final Backoff backoff;

    /** The value of {@code connectedFor} by which the cell has expired the session by itself. */
    private final long limit;

    private long query;
    private long due;

    Expiry(long session, long limit) {
      this.session = session;
      this.limit = limit;
      this.backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, session);
    }
  }

  private final long ttl;
  private final LongSupplier queryIds;
  private final Consumer<byte[]> output;
  private final List<Expiry> expiries = new ArrayList<>();
  private long connectedFor;
  private long countedAt = Session.NEVER;
  private boolean isStopped;

  /** Passes each frame to {@code output}, which may drop it while there is no connection. */
  LostSessions(long ttl, LongSupplier queryIds, Consumer<byte[]> output) {
    this.ttl = ttl;
    this.queryIds = queryIds;
    this.output = output;
  }

  /** Starts to expire this session if it is lost and unused. */
  void check(long now, Usage usage) {
    Session.Loss end = usage.session.end();
    boolean isLost = end != null && end.reason() == Reason.LEASE_RAN_OUT;
    if (isLost && usage.users.isEmpty() && !usage.isHandled && !isStopped) {
      count(now);
      expiries.add(new Expiry(usage.session.id(), connectedFor + ttl));
      usage.isHandled = true;
      tick(now);
    }
  }

  /** Repeats the queries on a new connection. */
  void connected(long now) {
    expiries.forEach(expiry -> expiry.due = now);
    tick(now);
  }

  /** Notes whether a leader answers. Only that time counts towards giving up. */
  void setAnswering(long now, boolean isAnswering) {
    count(now);
    countedAt = isAnswering ? now : Session.NEVER;
  }

  void receive(long now, Frame frame) {
    if (frame instanceof Frame.Expiring answer) {
      answered(now, answer.id(), answer.hasEnded());
    } else if (frame instanceof Frame.Answer answer) {
      answered(now, answer.id(), answer.refusal() == null || !answer.refusal().retry());
    }
  }

  void tick(long now) {
    count(now);
    expiries.removeIf(expiry -> connectedFor >= expiry.limit);
    for (Expiry expiry : expiries) {
      if (now >= expiry.due) {
        expiry.query = queryIds.getAsLong();
        Encoder frame = new Encoder().number(4).number(expiry.query).number(11);
        output.accept(frame.number(expiry.session).bool(false).finish());
        expiry.due = Session.NEVER;
      }
    }
  }

  /** Returns the time of the next {@link #tick} that has something to send. */
  long due() {
    long due = Session.NEVER;
    for (Expiry expiry : expiries) {
      due = Math.min(due, expiry.due);
    }
    return due;
  }

  /** Stops for good: closing the client takes locks from work that may still be running. */
  void stop() {
    isStopped = true;
    expiries.clear();
  }

  private void answered(long now, long query, boolean isFinal) {
    expiries.removeIf(expiry -> expiry.query == query && isFinal);
    for (Expiry expiry : expiries) {
      if (expiry.query == query) {
        expiry.due = now + expiry.backoff.next();
      }
    }
  }

  private void count(long now) {
    if (now > countedAt) {
      connectedFor += now - countedAt;
      countedAt = now;
    }
  }
}
