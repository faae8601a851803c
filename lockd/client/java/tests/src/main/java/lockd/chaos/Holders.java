package lockd.chaos;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.file.Path;
import java.security.Security;
import java.time.Duration;
import java.util.List;
import java.util.Timer;
import java.util.TimerTask;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicLong;
import lockd.Guard;
import lockd.Lockd;
import lockd.LockdException;

/** Answers the commands of {@code loadtest chaos --holders}, which loadtest/README.md lists. */
final class Holders extends TimerTask {
  private static final Duration ACQUIRE_WITHIN = Duration.ofSeconds(10);
  private static final long SAMPLE_EVERY_MS = 100;

  /** A client with the default settings, its lock, and the least time left of its lease. */
  private record Holder(Lockd client, Guard guard, AtomicLong leastMs) {
    long sample() {
      return leastMs.accumulateAndGet(guard.remaining().toMillis(), Math::min);
    }
  }

  private final List<Holder> all = new CopyOnWriteArrayList<>();

  static void serve() throws IOException, InterruptedException {
    // The JVM remembers an address for 30 s. That would hide the short DNS faults, but it makes
    // a rollout harder, so that scene runs with -Dcache=true.
    if (!Boolean.getBoolean("cache")) {
      Security.setProperty("networkaddress.cache.ttl", "0");
    }
    Holders holders = new Holders();
    new Timer(true).schedule(holders, 0, SAMPLE_EVERY_MS);
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      try {
        System.out.println(holders.execute(line.split(" ", 3)));
      } catch (LockdException e) {
        System.out.println(e.toString().replace('\n', ' '));
      }
    }
  }

  @Override
  public void run() {
    all.forEach(Holder::sample);
  }

  private String execute(String[] words) throws InterruptedException {
    return switch (words[0]) {
      case "hold" -> hold(words[1], Path.of(words[2]));
      case "acquire" -> acquire(words[1]);
      case "leases" -> all.stream().map(it -> Long.toString(it.sample())).collect(joining(" "));
      case "close" -> close();
      default -> "unknown command: " + words[0];
    };
  }

  private String hold(String lock, Path config) throws InterruptedException {
    Lockd client = Lockd.builder().config(config).connect();
    Guard guard = client.exclusive(lock).acquire().detach();
    all.add(new Holder(client, guard, new AtomicLong(Long.MAX_VALUE)));
    return "ok";
  }

  private String acquire(String lock) throws InterruptedException {
    long begun = System.nanoTime();
    var guard =
        all.getFirst().client().exclusive(lock).tryAcquire(ACQUIRE_WITHIN).map(Guard::detach);
    boolean isInTime = System.nanoTime() - begun <= ACQUIRE_WITHIN.toNanos();
    return guard.isPresent() && isInTime ? "ok" : "no grant in time";
  }

  private String close() {
    for (Holder holder : all) {
      try {
        holder.client().close();
      } catch (LockdException e) {
        System.err.println(e.getMessage());
      }
    }
    all.clear();
    return "ok";
  }
}
