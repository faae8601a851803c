package lockd;

import java.net.InetAddress;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * Remembers the addresses of one host name, and decides when to look it up and how long a dial
 * waits for that lookup. Has no I/O; times are milliseconds.
 */
final class Name {
  /** The time from a lookup's start after which dials use the remembered addresses. */
  private static final long PATIENCE_MS = 250;

  /** Dials share a result for this long, so that each does not wait for a lookup of its own. */
  private static final long REUSE_MS = 1000;

  /**
   * The time from an answer to the next background lookup. Each answer fills the JVM's cache, by
   * default for 30 s, and a dial in that time cannot learn a new address. So these lookups are
   * rare.
   */
  private static final long REFRESH_MS = 600_000;

  /** The time from a failed lookup to the next one in the background. */
  private static final long RETRY_MS = 30_000;

  private static final int ADDRESSES_MAX = 16;

  private List<InetAddress> addresses = List.of();
  private long startedAt = Session.NEVER;
  private long endedAt = -Session.NEVER;
  private String failure;

  /** Returns whether to start a lookup, for a dial or else in the background. */
  boolean needsLookup(long now, boolean isForDial) {
    long inBackground = failure == null ? REFRESH_MS : RETRY_MS;
    return !isPending() && now >= endedAt + (isForDial ? REUSE_MS : inBackground);
  }

  void started(long now) {
    startedAt = now;
  }

  void answered(long now, List<InetAddress> answer) {
    addresses = answer.stream().limit(ADDRESSES_MAX).toList();
    ended(now, null);
  }

  void failed(long now, String reason) {
    ended(now, reason);
  }

  /** Returns how much longer a dial waits for the lookup. */
  long patience(long now) {
    if (!isPending()) {
      return 0;
    }
    return addresses.isEmpty() ? Session.NEVER : Math.max(0, startedAt + PATIENCE_MS - now);
  }

  List<InetAddress> addresses() {
    return addresses;
  }

  /** Returns whether the addresses are the answer to the latest lookup. */
  boolean isFresh() {
    return !isPending() && failure == null;
  }

  /** Forgets an address, unless a lookup has confirmed it since the dial. */
  void forget(InetAddress address) {
    if (!isFresh()) {
      addresses = without(address).toList();
    }
  }

  /** Puts an address last until the next answer. */
  void demote(InetAddress address) {
    if (addresses.contains(address)) {
      addresses = Stream.concat(without(address), Stream.of(address)).toList();
    }
  }

  /** Describes a failed or slow lookup, for an error message. */
  Optional<String> problem(long now) {
    if (failure == null && now < startedAt + PATIENCE_MS) {
      return Optional.empty();
    }
    String result = failure == null ? "has had no answer" : "failed (" + failure + ")";
    String effect = addresses.isEmpty() ? "" : ", so the last known address is in use";
    return Optional.of("the DNS lookup " + result + effect);
  }

  private boolean isPending() {
    return startedAt != Session.NEVER;
  }

  private void ended(long now, String reason) {
    startedAt = Session.NEVER;
    endedAt = now;
    failure = reason;
  }

  private Stream<InetAddress> without(InetAddress address) {
    return addresses.stream().filter(it -> !it.equals(address));
  }
}
