package lockd;

import java.io.IOException;
import java.net.ConnectException;
import java.net.NoRouteToHostException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/**
 * Finds the leader. Attempts overlap, also at one address, so a frozen node delays no other, even
 * behind a load balancer. This object's monitor guards the search.
 */
final class Dialer {
  private static final long ATTEMPT_INTERVAL_MS = 250;
  private static final int ATTEMPTS_PER_ADDRESS_MAX = 4;
  private static final long GREETING_MS = 6000;
  private static final long REDIRECTED_GREETING_MS = 1000;
  private static final long RETRY_MIN_MS = 20;

  /** The pause after a node has rejected this client, whose files may then be replaced. */
  private static final long REJECTED_RETRY_MS = 1000;

  private static final int LEARNED_MAX = 16;

  /** A node that is more epochs behind belongs to a cell that was lost and restored elsewhere. */
  private static final int EPOCHS_BEHIND_MAX = 16;

  private final Supplier<Config> source;
  private final Executor threads;
  private final Runnable onRejected;

  /** The last failure at each address. */
  private final Map<String, IOException> failures = new ConcurrentHashMap<>();

  /** The last error of {@link #reload}, which is logged once although each attempt repeats it. */
  private final AtomicReference<String> reloadProblem = new AtomicReference<>();

  private volatile Tls tls;
  private Link previous;
  private List<String> learned = List.of();
  private long epoch;
  private boolean isClosed;

  /** Creates a dialer that calls {@code onRejected} when {@link #isRejected} becomes true. */
  Dialer(Supplier<Config> source, Executor threads, Runnable onRejected) {
    this.source = source;
    this.threads = threads;
    this.onRejected = onRejected;
    this.tls = new Tls(source.get());
  }

  /** Blocks until it has a link to the leader. Returns null once this dialer is closed. */
  synchronized Link find() throws InterruptedException {
    previous = new Search().run();
    failures.clear();
    return previous;
  }

  /** Records the members that a node has reported. */
  synchronized void learn(Frame.Members members) throws IOException {
    if (members.epoch() >= epoch) {
      epoch = members.epoch();
      learned = members.addresses().stream().limit(LEARNED_MAX).toList();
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

  /** Describes the rejection of this client at a configured address, if there is one. */
  Optional<String> describeRejection() {
    for (String node : tls.config.nodes()) {
      if (failures.get(node) instanceof Link.Rejected rejected) {
        return Optional.of(rejected.getMessage() + " (at " + node + ")");
      }
    }
    return Optional.empty();
  }

  /** Describes the last failure at each address, for an error message. */
  String describeFailures() {
    StringBuilder text = new StringBuilder();
    failures.forEach(
        (address, failure) -> {
          String message = failure.getMessage();
          text.append("; " + address + ": " + (message == null ? "connection closed" : message));
        });
    return text.toString();
  }

  synchronized void close() {
    isClosed = true;
    notifyAll();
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

  private static long now() {
    return Math.floorDiv(System.nanoTime(), 1_000_000);
  }

  /** One search, which ends when any of its attempts has found the leader. */
  private final class Search {
    /** The addresses in the order of their next attempts. */
    private final List<String> turns = new ArrayList<>(tls.config.nodes());

    private final List<Attempt> pending = new ArrayList<>();
    private final Map<String, Long> rejectedUntil = new HashMap<>();

    /** The addresses at which further attempts offer the relay at once. */
    private final Set<String> relays = ConcurrentHashMap.newKeySet();

    private final Backoff backoff = new Backoff(RETRY_MIN_MS, ATTEMPT_INTERVAL_MS, now());
    private long nextAt = now();
    private Link found;
    private boolean isOver;

    Link run() throws InterruptedException {
      Collections.shuffle(turns);
      addNewAddresses();
      // Try the previous node last, unless only one address is configured: behind a forwarded port,
      // that address is the only one that works.
      if (previous != null && tls.config.nodes().size() > 1 && turns.remove(previous.address)) {
        turns.add(previous.address);
      }
      if (previous != null && previous.offersRelay) {
        relays.add(previous.address);
      }
      try {
        while (found == null && !isClosed) {
          long now = now();
          pending.forEach(attempt -> attempt.endGreetingIfLate(now));
          if (now >= nextAt) {
            // On a busy machine, further handshakes would only slow down one that makes progress.
            long delay = pending.stream().mapToLong(it -> it.untilSilent(now)).max().orElse(0);
            nextAt = now + (delay > 0 ? delay : ATTEMPT_INTERVAL_MS);
            if (delay <= 0) {
              startNext(now);
            }
          }
          Dialer.this.wait(nextAt - now);
        }
        return found;
      } finally {
        isOver = true;
        pending.forEach(Attempt::drop);
      }
    }

    private void addNewAddresses() {
      for (List<String> addresses : List.of(tls.config.nodes(), learned)) {
        addresses.stream().filter(it -> !turns.contains(it)).forEach(turns::add);
      }
      turns.removeIf(it -> !tls.config.nodes().contains(it) && !learned.contains(it));
    }

    private void startNext(long now) {
      addNewAddresses();
      for (int i = 0; i < turns.size(); i++) {
        String address = turns.get(0);
        Collections.rotate(turns, -1);
        if (now >= rejectedUntil.getOrDefault(address, now)) {
          start(address);
          return;
        }
      }
    }

    private void start(String address) {
      List<Attempt> earlier = pending.stream().filter(it -> it.address.equals(address)).toList();
      if (earlier.size() >= ATTEMPTS_PER_ADDRESS_MAX) {
        // One attempt gets its full time. Otherwise a client whose greeting takes over a second,
        // on a slow network or a busy machine, would never connect.
        earlier.get(1).drop();
        pending.remove(earlier.get(1));
        failures.putIfAbsent(address, new SocketTimeoutException("no answer"));
      }
      Attempt attempt = new Attempt(address);
      threads.execute(attempt::run);
      pending.add(attempt);
    }

    /** Follows one address to the leader, on a thread of its own. */
    private final class Attempt {
      private final String address;
      private Link link;
      private long lateAt = now() + GREETING_MS;
      private volatile boolean isDropped;

      Attempt(String address) {
        this.address = address;
      }

      void run() {
        IOException failure = null;
        try {
          reload();
          reach();
        } catch (IOException e) {
          failure = e;
        } catch (Error e) {
          // The heap may be full for a moment, and the next attempt follows anyway.
        } finally {
          ended(failure);
        }
      }

      void drop() {
        isDropped = true;
        if (link != null && link != found) {
          link.close();
        }
      }

      /** Returns the time until this attempt has had no answer for a whole interval. */
      long untilSilent(long now) {
        return now >= lateAt ? 0 : ATTEMPT_INTERVAL_MS - (link == null ? 0 : link.silentMillis());
      }

      void endGreetingIfLate(long now) {
        if (link != null && now >= lateAt) {
          link.timeOut();
        }
      }

      private void ended(IOException failure) {
        synchronized (Dialer.this) {
          pending.remove(this);
          if (failure == null || isDropped || isOver || found != null) {
            return;
          }
          boolean wasRejected = isRejected();
          failures.put(address, failure);
          if (failure instanceof Link.Rejected) {
            rejectedUntil.put(address, now() + REJECTED_RETRY_MS);
          }
          if (!wasRejected && isRejected()) {
            onRejected.run();
          }
          nextAt = Math.min(nextAt, now() + backoff.next());
          Dialer.this.notifyAll();
        }
      }

      /** Ends the search by way of this attempt's address, or throws. */
      private void reach() throws IOException {
        if (!relays.contains(address) && reachDirectly()) {
          return;
        }
        try {
          if (greet(new Link(address, true), GREETING_MS) != null) {
            throw new IOException("the node knows no leader that it can reach");
          }
        } catch (IOException e) {
          // The client may reach a leader that the follower cannot.
          if (!isDropped) {
            relays.remove(address);
          }
          throw e;
        }
      }

      /** Returns false if the relay is worth a try. */
      private boolean reachDirectly() throws IOException {
        Link first = new Link(address, false);
        Frame.Redirect redirect;
        try {
          redirect = greet(first, GREETING_MS);
        } catch (IOException e) {
          // A busy follower closes the connection without an answer, but still relays.
          if (e instanceof Link.Rejected || !first.wasConnected()) {
            throw e;
          }
          return false;
        }
        if (redirect == null) {
          return true;
        } else if (redirect.leader() == null) {
          throw new IOException("the node knows no leader (`lockd status` shows why)");
        }
        // A firewall may keep this attempt waiting until it is dropped.
        relays.add(address);
        try {
          return greet(new Link(redirect.leader(), false), REDIRECTED_GREETING_MS) == null;
        } catch (IOException e) {
          return false;
        }
      }

      /** Greets a node, and ends the search if it leads. Otherwise returns its redirect. */
      private Frame.Redirect greet(Link next, long timeout) throws IOException {
        boolean hasWon = false;
        try {
          synchronized (Dialer.this) {
            if (isDropped || isOver) {
              throw new IOException("this attempt to connect to a node was cancelled");
            }
            link = next;
            lateAt = now() + timeout;
          }
          Frame.Redirect redirect = next.greet(tls, Dialer.this);
          synchronized (Dialer.this) {
            hasWon = redirect == null && found == null && !isDropped && !isOver;
            if (hasWon) {
              found = next;
              Dialer.this.notifyAll();
            }
          }
          return redirect;
        } finally {
          if (!hasWon) {
            next.close();
          }
        }
      }
    }
  }
}
