package lockd;

import java.io.IOException;
import java.net.ConnectException;
import java.net.NoRouteToHostException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/**
 * Finds the leader: runs the attempts of a {@link Search}, each on a thread of its own. This
 * object's monitor guards the search.
 */
final class Dialer {
  /** The states of the engine's link. The dialer searches unless the link is answering. */
  enum LinkState {
    ANSWERING,
    SUSPECT,
    CLOSED
  }

  /** How often a connected client checks whether a name is due for a lookup. */
  private static final long NAME_CHECK_MS = 5000;

  private static final int LEARNED_MAX = 16;

  /** The number of round trips in the TTL that the client recommends. */
  private static final int ROUND_TRIPS_PER_TTL = 7;

  /** A node that is more epochs behind belongs to a cell that was lost and restored elsewhere. */
  private static final int EPOCHS_BEHIND_MAX = 16;

  private final Supplier<Config> source;
  private final Executor threads;
  private final Resolver resolver;
  private final Runnable onRejected;

  /** The last failure at each address. */
  private final Map<String, IOException> failures = new ConcurrentHashMap<>();

  /** The last error of {@link #reload}, which is logged once although each attempt repeats it. */
  private final AtomicReference<String> reloadProblem = new AtomicReference<>();

  /** Explains that the last link's round trip is too long for the TTL. Null if it is not. */
  private volatile String shortTtl;

  private volatile Tls tls;
  private LinkState linkState = LinkState.CLOSED;
  private Search.Route previous;
  private Search search;
  private Link found;

  /** The start of the search, or {@link Session#NEVER} once the search has been logged. */
  private long unreportedSince;

  private long warningDelay = Session.NEVER;

  /** The members' numbers by their addresses. */
  private Map<String, Long> learned = Map.of();

  private long epoch;
  private boolean isClosed;

  /** Creates a dialer that calls {@code onRejected} when {@link #isRejected} becomes true. */
  Dialer(Supplier<Config> source, Resolver.Lookup lookup, Executor threads, Runnable onRejected) {
    this.resolver = new Resolver(lookup, threads);
    this.source = source;
    this.threads = threads;
    this.onRejected = onRejected;
    this.tls = new Tls(source.get());
  }

  /**
   * Blocks until the engine needs a link, and a leader has answered on one. Meanwhile keeps the
   * nodes' names resolved. Returns null once this dialer is closed.
   */
  synchronized Link find() throws InterruptedException {
    while (found == null && !isClosed) {
      if (linkState == LinkState.ANSWERING) {
        refreshNames(false);
        wait(NAME_CHECK_MS);
      } else {
        wait(Math.max(1, advanceSearch(now()) - now()));
      }
    }
    Link result = found;
    found = null;
    return result;
  }

  /** From now on, logs each search that takes this many milliseconds, once and with its cause. */
  synchronized void warnAfter(long delay) {
    warningDelay = delay;
  }

  /**
   * Records the route of the link that the engine uses from now on. Warns once if that link would
   * answer a renewal only after the end of its lease.
   */
  synchronized void use(Link link, long ttl) {
    previous = link.route();
    String problem = explainShortTtl(link.roundTripMillis(), ttl);
    if (problem != null && shortTtl == null) {
      String text = "the lockd client cannot keep a session: " + problem;
      threads.execute(() -> Engine.LOG.log(System.Logger.Level.WARNING, text));
    }
    shortTtl = problem;
  }

  /** Returns the cause and its remedy if a round trip is too long for a TTL, or else null. */
  static String explainShortTtl(long roundTrip, long ttl) {
    if (roundTrip <= ttl / 2) {
      return null;
    }
    long enough = roundTrip * ROUND_TRIPS_PER_TTL / 1000 + 1;
    return "a round trip takes "
        + roundTrip
        + " ms, which is too long for a TTL of "
        + ttl
        + " ms; set a TTL of at least "
        + enough
        + " s";
  }

  /** Describes a TTL that is too short. A frozen node is silent too, so silence is no evidence. */
  Optional<String> describeShortTtl() {
    return Optional.ofNullable(shortTtl);
  }

  /** Starts or cancels the search. */
  synchronized void setLinkState(LinkState state) {
    if (state != linkState) {
      linkState = state;
      notifyAll();
      if (state == LinkState.ANSWERING) {
        endSearch();
      }
    }
  }

  /** Records the members that a node has reported. */
  synchronized void learn(Frame.Members members) throws IOException {
    if (members.epoch() >= epoch) {
      epoch = members.epoch();
      Map<String, Long> numbers = new LinkedHashMap<>();
      members.each().stream()
          .limit(LEARNED_MAX)
          .forEach(it -> numbers.put(it.address(), it.node()));
      learned = numbers;
      resolver.refresh(learned.keySet(), false);
    } else if (epoch - members.epoch() > EPOCHS_BEHIND_MAX) {
      throw new IOException(
          "the node belongs to a cell that was lost and restored elsewhere: stop it, and remove it"
              + " from `nodes`");
    }
  }

  /**
   * Returns whether every configured address rejects this client. Other addresses do not count:
   * from here, they may lead to something else than a node of the cell.
   */
  boolean isRejected() {
    return tls.config.nodes().stream()
        .allMatch(node -> failures.get(node) instanceof Link.Rejected);
  }

  /** Returns whether some configured addresses reject this client, and the rest are unreachable. */
  boolean isRejectedWhereReachable() {
    List<IOException> answers =
        tls.config.nodes().stream().map(failures::get).filter(it -> !isUnreachable(it)).toList();
    return !answers.isEmpty() && answers.stream().allMatch(Link.Rejected.class::isInstance);
  }

  /** Describes a known reason why renewals fail: a node's rejection, or a TTL that is too short. */
  Optional<String> describeObstacle() {
    for (String node : tls.config.nodes()) {
      if (failures.get(node) instanceof Link.Rejected rejected) {
        return Optional.of(rejected.getMessage() + " (at " + node + ")");
      }
    }
    return describeShortTtl();
  }

  /** Describes the last failure at each address, for an error message. */
  String describeFailures() {
    StringBuilder text = new StringBuilder();
    Set<String> addresses = new LinkedHashSet<>(tls.config.nodes());
    addresses.addAll(failures.keySet());
    for (String address : addresses) {
      List<String> reasons = new ArrayList<>();
      resolver.problem(address).ifPresent(reasons::add);
      IOException failure = failures.get(address);
      if (failure != null) {
        reasons.add(failure.getMessage() == null ? "connection closed" : failure.getMessage());
      }
      if (!reasons.isEmpty()) {
        text.append("; " + address + ": " + String.join(": ", reasons));
      }
    }
    return text.toString();
  }

  synchronized void close() {
    isClosed = true;
    notifyAll();
    endSearch();
  }

  /** Returns the monotonic time in milliseconds. */
  static long now() {
    return Math.floorDiv(System.nanoTime(), 1_000_000);
  }

  /** Starts or continues the search, and returns the time of its next step. */
  private long advanceSearch(long now) {
    if (search == null) {
      // All lookups start together, so that the waits for them do not add up.
      refreshNames(true);
      search = new Search(now, System.nanoTime(), previous, this::start, this::recordFailure);
      unreportedSince = now;
    }
    warnIfOverdue(now);
    search.setAddresses(tls.config.nodes(), learned);
    if (linkState == LinkState.CLOSED) {
      search.disconnected(now);
    }
    return search.tick(now);
  }

  /** Without this warning, an idle client would hide a wrong address until its first use. */
  private void warnIfOverdue(long now) {
    String causes = now - unreportedSince >= warningDelay ? describeFailures() : "";
    if (!causes.isEmpty()) {
      String text =
          "the lockd client cannot reach its cell, and keeps trying; `lockd status` shows the state"
              + " of the nodes";
      // A handler of the log may block, and the engine needs this object's monitor.
      threads.execute(() -> Engine.LOG.log(System.Logger.Level.WARNING, text + causes));
      unreportedSince = Session.NEVER;
    }
  }

  private void endSearch() {
    Search ended = search;
    search = null;
    failures.clear();
    if (ended != null) {
      ended.end();
    }
  }

  private void refreshNames(boolean isForDial) {
    resolver.refresh(tls.config.nodes(), isForDial);
    resolver.refresh(learned.keySet(), isForDial);
  }

  private void recordFailure(String address, IOException failure) {
    boolean wasRejected = isRejected();
    failures.put(address, failure);
    if (!wasRejected && isRejected()) {
      onRejected.run();
    }
  }

  private Dial start(Search.Attempt attempt) {
    Search owner = search;
    Dial dial = new Dial(attempt.address, attempt.step == Search.Step.RELAY, resolver);
    threads.execute(() -> run(owner, attempt, dial));
    return dial;
  }

  private void run(Search owner, Search.Attempt attempt, Dial dial) {
    boolean hasWon = false;
    try {
      try {
        reload();
        Frame.Redirect redirect = dial.greet(tls, this);
        synchronized (this) {
          if (redirect != null) {
            owner.redirected(now(), attempt, redirect.leader());
          } else if (owner == search && owner.remove(attempt)) {
            hasWon = true;
            found = dial.link();
            endSearch();
          }
        }
      } catch (IOException e) {
        synchronized (this) {
          owner.failed(now(), attempt, e);
        }
      } finally {
        synchronized (this) {
          owner.remove(attempt);
          notifyAll();
        }
        if (!hasWon) {
          dial.cancel();
        }
      }
    } catch (Error _) {
      // The heap may be full for a moment, and the next attempt follows anyway.
    }
  }

  /**
   * Reads the configuration again, because its certificate may have been renewed. Keeps the
   * previous one while the files are unreadable, or only some of them have been replaced.
   */
  private void reload() {
    try {
      Config config = source.get();
      if (!config.equals(tls.config) && config.cell().equals(tls.config.cell())) {
        tls = new Tls(config);
      }
      reloadProblem.set(null);
    } catch (LockdException e) {
      if (!e.getMessage().equals(reloadProblem.getAndSet(e.getMessage()))) {
        String text =
            "cannot reload the identity (client.toml and its certificate), so the previous one"
                + " stays in use: {0}";
        Engine.LOG.log(System.Logger.Level.WARNING, text, e.getMessage());
      }
    }
  }

  private static boolean isUnreachable(IOException failure) {
    return failure instanceof ConnectException
        || failure instanceof NoRouteToHostException
        || failure instanceof SocketTimeoutException
        || failure instanceof UnknownHostException;
  }
}
