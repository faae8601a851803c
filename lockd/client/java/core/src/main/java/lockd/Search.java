package lockd;

import java.io.IOException;
import java.net.SocketTimeoutException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.Set;
import java.util.function.BiConsumer;
import java.util.function.Function;
import java.util.function.Predicate;

/**
 * Decides which nodes to greet, and when, in one search for the leader. Attempts overlap, also at
 * one address, so a frozen node delays no other, even behind a load balancer. Has no I/O; times are
 * milliseconds. Not thread-safe.
 *
 * <p>While a silent connection is open, the search spares its node, which may only be overloaded.
 * The followers are asked at once, but handshakes with the silent node, direct or relayed, start
 * later and are left to finish.
 */
final class Search {
  private static final long ATTEMPT_INTERVAL_MS = 250;
  private static final int ATTEMPTS_PER_ADDRESS_MAX = 4;
  private static final long GREETING_MS = 6000;
  private static final long REDIRECTED_GREETING_MS = 1000;
  private static final long RETRY_MIN_MS = 20;

  /** The pause after a node has rejected this client, whose files may then be replaced. */
  private static final long REJECTED_RETRY_MS = 1000;

  /** The time before the first attempt at a silent node, and between two direct ones. */
  private static final long GRACE_MS = 500;

  /** The time that a relay to a silent node has before another follower's relay is tried. */
  private static final long NEXT_RELAY_MS = 1000;

  /** An address that is no member's may lead to several nodes, so it is repeated after this. */
  private static final long ALIAS_REPEAT_MS = 2000;

  /** The way by which a connection has reached the leader with the number {@code node}. */
  record Route(String address, boolean offersRelay, long node) {}

  /** The steps from an address to the leader. */
  enum Step {
    DIRECT,
    REDIRECTED,
    RELAY
  }

  /** The running greeting of an attempt. */
  interface Greeting {
    /** Returns how long the greeting has been waiting for an answer, or 0 while it computes. */
    long silentMillis();

    /** Returns whether the TCP connection was established, even if it has failed since. */
    boolean wasConnected();

    /** Makes the greeting fail with a timeout. */
    void cancel();
  }

  /** One greeting of {@code address}, which differs from {@code origin} after a redirect. */
  static final class Attempt {
    final String origin;
    final String address;
    final Step step;
    private final long startedAt;
    private Greeting greeting;

    private Attempt(String origin, String address, Step step, long startedAt) {
      this.origin = origin;
      this.address = address;
      this.step = step;
      this.startedAt = startedAt;
    }

    private boolean isLate(long now) {
      return now >= startedAt + (step == Step.REDIRECTED ? REDIRECTED_GREETING_MS : GREETING_MS);
    }
  }

  private final Route previous;
  private final Function<Attempt, Greeting> greet;
  private final BiConsumer<String, IOException> onFailure;
  private final Backoff backoff;
  private final long seed;

  /** The addresses in the order of their next attempts. */
  private final List<String> turns = new ArrayList<>();

  private final List<Attempt> pending = new ArrayList<>();
  private final Map<String, Long> rejectedUntil = new HashMap<>();
  private final Set<String> failed = new HashSet<>();

  /** The addresses at which further attempts offer the relay at once. */
  private final Set<String> relays = new HashSet<>();

  /** The addresses of the followers that may relay to the silent node. */
  private final Set<String> followers = new LinkedHashSet<>();

  private List<String> configured = List.of();
  private Map<String, Long> members = Map.of();
  private boolean isSparing;
  private boolean hasTriedSilent;
  private long nextAt;
  private long directAt;
  private long relayAt;

  /**
   * Starts a search that spares the node of the {@code previous} connection, unless that is null.
   * It passes each attempt to {@code greet}, and the failures at each address to {@code onFailure}.
   */
  Search(
      long now,
      long seed,
      Route previous,
      Function<Attempt, Greeting> greet,
      BiConsumer<String, IOException> onFailure) {
    this.seed = seed;
    this.previous = previous;
    this.greet = greet;
    this.onFailure = onFailure;
    this.backoff = new Backoff(RETRY_MIN_MS, ATTEMPT_INTERVAL_MS, seed);
    this.isSparing = previous != null;
    // The kind of route that worked last gets a head start.
    boolean wasRelayed = previous != null && previous.offersRelay;
    this.nextAt = now;
    this.directAt = now + GRACE_MS + (wasRelayed ? ATTEMPT_INTERVAL_MS : 0);
    this.relayAt = now + GRACE_MS + (wasRelayed ? 0 : ATTEMPT_INTERVAL_MS);
    if (wasRelayed) {
      relays.add(previous.address);
    }
  }

  /** Sets the configured addresses, and the members' numbers by their addresses. */
  void setAddresses(List<String> configured, Map<String, Long> members) {
    this.configured = configured;
    this.members = members;
    boolean isFirst = turns.isEmpty();
    configured.stream().filter(it -> !turns.contains(it)).forEach(turns::add);
    if (isFirst) {
      Collections.shuffle(turns, new Random(seed));
    }
    members.keySet().stream().filter(it -> !turns.contains(it)).forEach(turns::add);
    turns.removeIf(it -> !configured.contains(it) && !members.containsKey(it));
    // Try the previous node last, unless only one address is configured: behind a forwarded port,
    // that address is the only one that works.
    if (isFirst && previous != null && configured.size() > 1 && turns.remove(previous.address)) {
      turns.add(previous.address);
    }
  }

  /** Notes that the previous connection is closed, so that its node is no longer spared. */
  void disconnected(long now) {
    if (isSparing) {
      isSparing = false;
      nextAt = now;
    }
  }

  /** Starts and ends the attempts that are due. Returns the time of the next call. */
  long tick(long now) {
    pending.stream().filter(it -> it.isLate(now)).forEach(it -> it.greeting.cancel());
    if (now >= nextAt) {
      // On a busy machine, further handshakes would only slow down one that makes progress.
      long delay = pending.stream().mapToLong(it -> untilSilent(now, it)).max().orElse(0);
      nextAt = now + (delay > 0 ? delay : ATTEMPT_INTERVAL_MS);
      if (delay <= 0) {
        takeTurn(now, it -> !isSpared(it)).ifPresent(it -> start(now, it, it, firstStep(it)));
      }
    }
    if (!isSparing) {
      return nextAt;
    }
    if (now >= directAt) {
      greetSilentNode(now);
    }
    if (now >= relayAt) {
      relayToSilentNode(now);
    }
    return Math.min(Math.min(nextAt, directAt), relayAt > now ? relayAt : Session.NEVER);
  }

  /** Removes an attempt whose greeting has ended. Returns false if it was dropped before. */
  boolean remove(Attempt attempt) {
    return pending.remove(attempt);
  }

  /** Continues after a follower's answer. The leader is null if the follower knows none. */
  void redirected(long now, Attempt attempt, Frame.Member leader) {
    String origin = attempt.origin;
    if (!remove(attempt)) {
      return;
    } else if (attempt.step == Step.RELAY) {
      giveUp(now, attempt, new IOException("the node knows no leader that it can reach"));
    } else if (attempt.step == Step.REDIRECTED) {
      start(now, origin, origin, Step.RELAY);
    } else if (leader == null) {
      giveUp(now, attempt, new IOException("the node knows no leader (`lockd status` shows why)"));
    } else if (isSparing && leader.node() == previous.node) {
      followers.add(origin);
      report(origin, new IOException("its leader " + leader.address() + " does not answer"));
    } else if (isSparing && relays.contains(origin)) {
      isSparing = false;
      start(now, origin, origin, Step.RELAY);
    } else {
      isSparing = false;
      // A firewall may keep the next step waiting until it is dropped.
      relays.add(origin);
      start(now, origin, leader.address(), Step.REDIRECTED);
    }
  }

  void failed(long now, Attempt attempt, IOException failure) {
    // A busy follower closes the connection without an answer, but still relays.
    boolean mayBeBusy =
        attempt.step == Step.DIRECT
            && attempt.greeting.wasConnected()
            && !(failure instanceof Link.Rejected || failure instanceof Dial.Moved);
    if (!remove(attempt)) {
      return;
    } else if (attempt.step == Step.REDIRECTED || mayBeBusy && !isSparing) {
      start(now, attempt.origin, attempt.origin, Step.RELAY);
    } else {
      giveUp(now, attempt, failure);
      if (mayBeBusy && !isSpared(attempt.origin)) {
        followers.add(attempt.origin);
      }
    }
  }

  /** Drops all pending attempts. */
  void end() {
    while (!pending.isEmpty()) {
      pending.removeFirst().greeting.cancel();
    }
  }

  private void giveUp(long now, Attempt attempt, IOException failure) {
    followers.remove(attempt.origin);
    if (attempt.step == Step.RELAY) {
      // The client may reach a leader that the follower cannot.
      relays.remove(attempt.origin);
      relayAt = Math.min(relayAt, attempt.startedAt + ATTEMPT_INTERVAL_MS);
    }
    if (failure instanceof Link.Rejected) {
      rejectedUntil.put(attempt.origin, now + REJECTED_RETRY_MS);
    }
    report(attempt.origin, failure);
    // Once every configured address has rejected this client, quick handshakes would only cost CPU.
    boolean isRefused =
        failure instanceof Link.Rejected && rejectedUntil.keySet().containsAll(configured);
    nextAt = isRefused ? now + REJECTED_RETRY_MS : Math.min(nextAt, now + backoff.next());
  }

  private void report(String address, IOException failure) {
    failed.add(address);
    onFailure.accept(address, failure);
  }

  private void greetSilentNode(long now) {
    boolean prefersPrevious = !hasTriedSilent && isSpared(previous.address);
    hasTriedSilent = true;
    directAt = now + GRACE_MS;
    takeTurn(now, prefersPrevious ? previous.address::equals : this::isSpared)
        .ifPresent(it -> start(now, it, it, Step.DIRECT));
  }

  private void relayToSilentNode(long now) {
    for (String address : followers) {
      if (!isAwaited(now, address, Step.RELAY)) {
        followers.remove(address);
        relayAt = now + (mayBeBalancer(address) ? GRACE_MS : NEXT_RELAY_MS);
        start(now, address, address, Step.RELAY);
        return;
      }
    }
  }

  private Optional<String> takeTurn(long now, Predicate<String> isWanted) {
    Optional<String> next =
        turns.stream()
            .filter(isWanted)
            .filter(it -> now >= rejectedUntil.getOrDefault(it, now))
            .filter(it -> !isSparing || !isAwaited(now, it, Step.DIRECT))
            .findFirst();
    next.filter(turns::remove).ifPresent(turns::add);
    return next;
  }

  private Step firstStep(String address) {
    return !isSparing && relays.contains(address) ? Step.RELAY : Step.DIRECT;
  }

  private void start(long now, String origin, String address, Step step) {
    List<Attempt> earlier = pending.stream().filter(it -> it.origin.equals(origin)).toList();
    if (earlier.size() >= ATTEMPTS_PER_ADDRESS_MAX) {
      // One attempt gets its full time. Otherwise a client whose greeting takes over a second,
      // on a slow network or a busy machine, would never connect.
      earlier.get(1).greeting.cancel();
      pending.remove(earlier.get(1));
      if (!failed.contains(origin)) {
        report(origin, new SocketTimeoutException("no answer"));
      }
    }
    Attempt attempt = new Attempt(origin, address, step, now);
    attempt.greeting = greet.apply(attempt);
    pending.add(attempt);
  }

  /** Returns the time for which an attempt delays the next turn. */
  private long untilSilent(long now, Attempt attempt) {
    boolean isAtSilentNode = isSpared(attempt.address) || isSparing && attempt.step == Step.RELAY;
    return attempt.isLate(now) || isAtSilentNode
        ? 0
        : ATTEMPT_INTERVAL_MS - attempt.greeting.silentMillis();
  }

  /**
   * Returns whether a handshake is pending that another attempt would only repeat. An attempt
   * without a TCP connection costs the node nothing, and would be slow to notice a mended route.
   */
  private boolean isAwaited(long now, String address, Step step) {
    return !mayBeBalancer(address)
        && pending.stream()
            .filter(it -> it.address.equals(address) && it.step == step)
            .filter(it -> members.containsKey(address) || now < it.startedAt + ALIAS_REPEAT_MS)
            .anyMatch(it -> it.greeting.wasConnected());
  }

  /** Returns whether this address is known to be the silent node's. */
  private boolean isSpared(String address) {
    if (!isSparing) {
      return false;
    } else if (members.containsKey(address)) {
      return members.get(address) == previous.node;
    }
    return members.size() == 1
        || address.equals(previous.address) && !previous.offersRelay && !mayBeBalancer(address);
  }

  private boolean mayBeBalancer(String address) {
    return !members.containsKey(address) && configured.size() < members.size();
  }
}
