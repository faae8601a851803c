package lockd;

import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import lockd.LockdException.Code;

/**
 * Records in the cell until when a job must not run again. Only the holder of the job's lock may
 * use this class.
 *
 * <p>A record is a shared hold of the lock {@code NAME:at-least}, in a session of its own that is
 * never renewed or closed, so it outlives its process. The cell may end a session late, so the time
 * in the hold's metadata decides. Times are milliseconds of the wall clock.
 */
final class Cooldown {
  /** How often a time beyond the longest TTL is recorded again. */
  static final long REFRESH_MS = Duration.ofHours(1).toMillis();

  private static final String SUFFIX = ":at-least";
  private static final long TTL_MAX_MS = Duration.ofDays(1).toMillis();

  /** Covers the time for opening the session, and a difference between the machines' clocks. */
  private static final long TTL_MARGIN_MS = 2000;

  /** The TTL is longer by this part, because the cell's clock may be 1 % fast. */
  private static final int DRIFT_PART = 50;

  private static final int PAGE = 100;
  private static final Pattern RECORD = Pattern.compile("until (\\d{1,18}), expires (\\d{1,18})");

  private final Lockd client;
  private final Engine engine;
  private final String name;

  /** The session of the record that {@link #set} has made, or null. */
  private Session own;

  Cooldown(Lockd client, String job) {
    this.client = client;
    this.engine = client.engine;
    this.name = job + SUFFIX;
  }

  /** Returns whether the job must still wait. Records the time again if the record ends earlier. */
  boolean isActive() throws InterruptedException {
    if (!Wants.isName(name)) {
      return false;
    }
    long until = 0;
    long expires = 0;
    try {
      int seen = 0;
      Frame.Answer page;
      do {
        page = engine.query(name, seen, PAGE);
        seen += page.holders().size();
        for (Election.Leader holder : page.holders()) {
          Matcher record = RECORD.matcher(holder.value());
          if (record.matches()) {
            until = Math.max(until, Long.parseLong(record.group(1)));
            expires = Math.max(expires, Long.parseLong(record.group(2)));
          }
        }
      } while (page.hasMore() && !page.holders().isEmpty());
    } catch (LockdException e) {
      if (e.code() != Code.REFUSED) {
        throw e;
      }
      return hasRecord();
    }
    long now = System.currentTimeMillis();
    if (now < until && expires < until && expires - now <= TTL_MAX_MS - REFRESH_MS) {
      record(until);
    }
    return now < until;
  }

  /** Replaces this object's record. A time in the past only removes it. */
  void set(long until) throws InterruptedException {
    Session previous = own;
    own = record(until);
    if (previous != null) {
      engine.awaitAnswer(close(previous).outcome, action(), engine.now() + engine.timeout);
    }
  }

  /** Serves a client that may not query: a record counts until its session has ended. */
  private boolean hasRecord() {
    try {
      Optional<Guard> free = client.exclusive(name).tryAcquire();
      free.ifPresent(Guard::discard);
      return free.isEmpty();
    } catch (LockdException e) {
      if (e.code() != Code.REFUSED) {
        throw e;
      }
      return false;
    }
  }

  /** Returns the session of a new record, or null if none is needed or permitted. */
  private Session record(long until) throws InterruptedException {
    long giveUpAt = engine.now() + engine.timeout;
    while (true) {
      long wall = System.currentTimeMillis();
      long left = until - wall;
      if (left <= 0) {
        return null;
      } else if (!Wants.isName(name)) {
        return unrecorded("the name is too long; shorten the name of the task");
      }
      long ttl = Math.min(TTL_MAX_MS, left + left / DRIFT_PART + TTL_MARGIN_MS);
      Session session = engine.createUnrenewed(ttl);
      Frame.Outcome answer = null;
      try {
        Encoder fields = encode("until " + until + ", expires " + (wall + ttl));
        Session.Call call = engine.apply(now -> engine.attach(now, session).acquire(now, fields));
        answer = engine.awaitAnswer(call.outcome, action(), giveUpAt);
      } finally {
        if (answer instanceof Frame.Granted) {
          engine.run(now -> engine.detach(now, session));
        } else {
          close(session);
        }
      }
      if (answer instanceof Frame.Granted) {
        return session;
      } else if (answer instanceof Frame.Refusal refusal) {
        return unrecorded(refusal.text() + "; a restricted certificate must cover this name too");
      } else if (answer == Frame.Plain.NOT_AVAILABLE) {
        return unrecorded("another program holds that lock; rename one of the two");
      }
      engine.checkOpened(session);
      engine.patience(engine.now(), giveUpAt, action());
    }
  }

  /** Lets a job run without a record, because the lock itself still keeps other runs out. */
  private Session unrecorded(String reason) {
    String text =
        "cannot {0}, so lockAtLeastFor ends with this process, and the task may run again too soon"
            + " after a restart: {1}";
    Engine.LOG.log(WARNING, text, action(), reason);
    return null;
  }

  private Session.Call close(Session session) {
    return engine.apply(now -> engine.attach(now, session).close(now));
  }

  private Encoder encode(String metadata) {
    Wants wants = new Wants(Wants.Kind.ONE, List.of(new Wants.Want(name, Wants.Mode.SHARED, 0)));
    // The request has no ticket, owner, barging or delay.
    Encoder fields = wants.encode(0).bool(false).bool(false).bool(false).number(0);
    return fields.bytes(metadata.getBytes(UTF_8));
  }

  private String action() {
    return "record the time in lock " + name;
  }
}
