package lockd;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.IOException;
import java.net.ConnectException;
import java.net.NoRouteToHostException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executor;
import java.util.function.Supplier;

/** Finds the leader. Each address has a loop of its own, so a frozen node delays no other. */
final class Dialer {
  private static final long HEAD_START_MS = 250;
  private static final long GREETING_MS = 6000;
  private static final long REDIRECTED_GREETING_MS = 1000;
  private static final long RETRY_MIN_MS = 20;
  private static final long RETRY_MAX_MS = 250;

  /** The pause after a node has rejected this client, whose files may then be replaced. */
  private static final long REJECTED_RETRY_MS = 1000;

  private static final int LEARNED_MAX = 16;

  /** A node that is more epochs behind belongs to a cell that was lost and restored elsewhere. */
  private static final int EPOCHS_BEHIND_MAX = 16;

  private final Supplier<Config> source;
  private final Executor threads;

  /** The last failure at each address. */
  private final Map<String, IOException> failures = new ConcurrentHashMap<>();

  private volatile Tls tls;
  private volatile Link previous;
  private List<String> learned = List.of();
  private long epoch;
  private Search search;
  private boolean isClosed;

  Dialer(Supplier<Config> source, Executor threads) {
    this.source = source;
    this.threads = threads;
    this.tls = new Tls(source.get());
  }

  /** Blocks until it has a link to the leader. Returns null once this dialer is closed. */
  Link find() {
    Search started = new Search();
    synchronized (this) {
      if (isClosed) {
        return null;
      }
      search = started;
    }
    started.begin();
    previous = started.found.join();
    failures.clear();
    return previous;
  }

  /** Records the members that a node has reported. */
  synchronized void learn(Frame.Members members) throws IOException {
    if (members.epoch() >= epoch) {
      epoch = members.epoch();
      learned = members.addresses().stream().limit(LEARNED_MAX).toList();
    } else if (epoch - members.epoch() > EPOCHS_BEHIND_MAX) {
      throw new IOException("the node is of the cell as it was before it was restored");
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
    if (search != null) {
      search.finish(null);
    }
  }

  /** Returns the addresses to try. The node whose link has just failed comes last. */
  private synchronized List<String> addresses() {
    List<String> configured = new ArrayList<>(tls.config.nodes());
    Collections.shuffle(configured);
    Set<String> all = new LinkedHashSet<>(configured);
    all.addAll(learned);
    // Try the previous node last, unless only one address is configured: behind a forwarded port,
    // that address is the only one that works.
    Link last = previous;
    if (last != null && configured.size() > 1 && all.remove(last.address)) {
      all.add(last.address);
    }
    return List.copyOf(all);
  }

  /** Reads the configuration again, because its certificate may have been renewed. */
  private void reload() {
    try {
      Config config = source.get();
      if (!config.equals(tls.config) && config.cell().equals(tls.config.cell())) {
        tls = new Tls(config);
      }
    } catch (LockdException e) {
      Engine.LOG.log(System.Logger.Level.DEBUG, "keeping the previous configuration", e);
    }
  }

  private static boolean isUnreachable(IOException failure) {
    return failure instanceof ConnectException
        || failure instanceof NoRouteToHostException
        || failure instanceof SocketTimeoutException
        || failure instanceof UnknownHostException;
  }

  /** One search, which ends when any of its loops has found the leader. */
  private final class Search {
    private final CompletableFuture<Link> found = new CompletableFuture<>();
    private final CountDownLatch ended = new CountDownLatch(1);
    private final Set<String> started = ConcurrentHashMap.newKeySet();
    private final Set<Link> attempts = ConcurrentHashMap.newKeySet();

    /** Starts a loop for each address that has none. */
    void begin() {
      long delay = 0;
      for (String address : addresses()) {
        if (started.add(address)) {
          long first = delay;
          threads.execute(() -> loop(address, first));
          delay += HEAD_START_MS;
        }
      }
    }

    void finish(Link link) {
      found.complete(link);
      ended.countDown();
      attempts.stream().filter(other -> other != found.join()).forEach(Link::close);
    }

    private void loop(String address, long delay) {
      Backoff backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, System.nanoTime());
      try {
        while (!ended.await(delay, MILLISECONDS)) {
          try {
            reload();
            reach(address);
          } catch (IOException e) {
            if (!found.isDone()) {
              failures.put(address, e);
              begin();
            }
            delay = e instanceof Link.Rejected ? REJECTED_RETRY_MS : backoff.next();
          }
        }
      } catch (InterruptedException e) {
        started.remove(address);
      }
    }

    /** Ends the search by way of {@code address}, or throws. */
    private void reach(String address) throws IOException {
      Link last = previous;
      boolean wasRelayed = last != null && last.offersRelay && last.address.equals(address);
      if (!wasRelayed && reachDirectly(address)) {
        return;
      }
      if (greet(new Link(address, true), GREETING_MS) != null) {
        throw new IOException("the node knows no leader that it can reach");
      }
    }

    /** Returns false if the relay is worth a try. */
    private boolean reachDirectly(String address) throws IOException {
      Link first = new Link(address, false);
      Frame.Redirect redirect;
      try {
        redirect = greet(first, GREETING_MS);
      } catch (IOException e) {
        // A busy follower closes the connection without an answer, but still relays.
        if (e instanceof Link.Rejected || !first.wasConnected()) {
          throw e;
        }
        failures.put(address, e);
        return false;
      }
      if (redirect == null) {
        return true;
      } else if (redirect.leader() == null) {
        throw new IOException("the node knows no leader");
      }
      try {
        return greet(new Link(redirect.leader(), false), REDIRECTED_GREETING_MS) == null;
      } catch (IOException e) {
        return false;
      }
    }

    /** Greets a node, and ends the search if it leads. Otherwise returns its redirect. */
    private Frame.Redirect greet(Link link, long timeout) throws IOException {
      attempts.add(link);
      try {
        Frame.Redirect redirect = found.isDone() ? null : link.greet(tls, timeout, Dialer.this);
        if (redirect == null) {
          finish(link);
        }
        return redirect;
      } finally {
        attempts.remove(link);
        if (found.getNow(null) != link) {
          link.close();
        }
      }
    }
  }
}
