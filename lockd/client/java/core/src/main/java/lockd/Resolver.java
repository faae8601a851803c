package lockd;

import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Executor;
import java.util.function.BooleanSupplier;
import java.util.regex.Pattern;

/**
 * Runs the lookups that each {@link Name} asks for. A lookup cannot be interrupted, so it has a
 * daemon thread that nothing joins. This object's monitor guards the names.
 */
final class Resolver {
  private static final int NAMES_MAX = 256;

  /** How often a dial that waits for a lookup checks whether it has been cancelled. */
  private static final long CANCEL_CHECK_MS = 100;

  private static final Pattern LITERAL =
      Pattern.compile("\\p{XDigit}*:.*|((25[0-5]|2[0-4]\\d|1?\\d?\\d)(\\.(?!$)|$)){4}");

  /** The system's name service, which tests replace. */
  interface Lookup {
    InetAddress[] addresses(String host) throws IOException;
  }

  /** The addresses for one dial. They are remembered ones unless {@code isFresh}. */
  record Result(List<InetAddress> addresses, boolean isFresh) {}

  private final Lookup lookup;
  private final Executor threads;

  /** The least recently used name comes first. */
  private final Map<String, Name> names = new LinkedHashMap<>(16, 0.75f, true);

  Resolver(Lookup lookup, Executor threads) {
    this.lookup = lookup;
    this.threads = threads;
  }

  /** Starts the lookups that are due for these nodes, without waiting. */
  synchronized void refresh(Collection<String> nodes, boolean isForDial) {
    for (String node : nodes) {
      InetSocketAddress named = Config.address(node);
      if (named != null && !LITERAL.matcher(named.getHostString()).matches()) {
        startIfDue(named.getHostString(), isForDial);
      }
    }
  }

  /** Returns the addresses to dial, or none if the lookup has failed and none is remembered. */
  Result resolve(String host, BooleanSupplier isCancelled) throws IOException {
    if (LITERAL.matcher(host).matches()) {
      return new Result(List.of(InetAddress.getByName(host)), true);
    }
    synchronized (this) {
      Name name = startIfDue(host, true);
      try {
        for (long left; (left = name.patience(Dialer.now())) > 0 && !isCancelled.getAsBoolean(); ) {
          wait(Math.min(left, CANCEL_CHECK_MS));
        }
      } catch (InterruptedException _) {
        throw new InterruptedIOException("interrupted during the DNS lookup");
      }
      return new Result(name.addresses(), name.isFresh());
    }
  }

  synchronized void forget(String host, InetAddress address) {
    known(host).ifPresent(name -> name.forget(address));
  }

  synchronized void demote(String host, InetAddress address) {
    known(host).ifPresent(name -> name.demote(address));
  }

  /** Describes a failed or slow lookup of this node's name. */
  synchronized Optional<String> problem(String node) {
    return Optional.ofNullable(Config.address(node))
        .flatMap(named -> known(named.getHostString()))
        .flatMap(name -> name.problem(Dialer.now()));
  }

  private Optional<Name> known(String host) {
    return Optional.ofNullable(names.get(host));
  }

  private Name startIfDue(String host, boolean isForDial) {
    Name name = names.computeIfAbsent(host, key -> new Name());
    if (names.size() > NAMES_MAX) {
      names.remove(names.keySet().iterator().next());
    }
    long now = Dialer.now();
    if (name.needsLookup(now, isForDial)) {
      try {
        name.started(now);
        threads.execute(() -> lookUp(host, name));
      } catch (Error _) {
        name.failed(now, "no thread could be started");
      }
    }
    return name;
  }

  private void lookUp(String host, Name name) {
    try {
      List<InetAddress> answer = List.of(lookup.addresses(host));
      synchronized (this) {
        name.answered(Dialer.now(), answer);
        notifyAll();
      }
    } catch (IOException | RuntimeException | Error e) {
      synchronized (this) {
        name.failed(Dialer.now(), e.getMessage() == null ? host : e.getMessage());
        notifyAll();
      }
    }
  }
}
