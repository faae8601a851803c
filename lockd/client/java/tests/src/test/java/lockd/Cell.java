package lockd;

import static lockd.Programs.program;
import static lockd.Programs.run;

import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** A cell of node processes on loopback. */
final class Cell implements AutoCloseable {
  private static Cell shared;

  final Path directory = Programs.directory().resolve("cell");
  final Path config = directory.resolve("client/client.toml");
  final List<Integer> ports = new ArrayList<>();
  final List<Programs.Running> nodes = new ArrayList<>();

  /** Starts a cell of three nodes, with these lines at the end of each node.toml. */
  Cell(String... settings) throws Exception {
    this(3, settings);
  }

  Cell(int size, String... settings) throws Exception {
    while (ports.size() < size) {
      ports.add(Ports.free());
    }
    // Address the cell's members by a host name, which a test can make unusable for one client.
    run(
        program("lockd"),
        "init",
        directory,
        ports.stream().map(it -> "--address=localhost:" + it).toList());
    for (int node = 0; node < ports.size(); node++) {
      Files.write(nodeConfig(node), List.of(settings), StandardOpenOption.APPEND);
      nodes.add(serve(node));
    }
    leader();
  }

  /** Returns the cell of all tests that leave its nodes alone. */
  static synchronized Cell shared() throws Exception {
    if (shared == null) {
      shared = new Cell();
    }
    return shared;
  }

  Programs.Running serve(int node) throws Exception {
    Path file = nodeConfig(node);
    Programs.Running running = Programs.start(program("lockd"), "serve", "--config", file);
    running.await("listening on");
    return running;
  }

  private Path nodeConfig(int node) {
    return directory.resolve("node-" + (node + 1) + "/node.toml");
  }

  /** Returns settings with which a busy machine causes no loss and no timeout. */
  Lockd.Builder builder() {
    return Lockd.builder().config(config).ttl(Duration.ofMinutes(2)).timeout(Programs.PATIENCE);
  }

  Lockd connect() {
    return builder().connect();
  }

  /** Writes a client.toml that has only these ports of 127.0.0.1. */
  Path configWith(int... only) throws Exception {
    String list =
        Arrays.stream(only)
            .mapToObj(it -> "\"127.0.0.1:" + it + "\"")
            .collect(Collectors.joining(", "));
    String text = Files.readString(config).replaceAll("nodes = .*", "nodes = [" + list + "]");
    return Files.writeString(Files.createTempFile(config.getParent(), "client", ".toml"), text);
  }

  /** Waits for a leader, and returns its index. */
  int leader() throws Exception {
    int[] leader = {-1};
    Programs.until(() -> {
      Programs.Running status = Programs.start(program("lockd"), "status", "--config", config);
      status.process().waitFor();
      Matcher row = Pattern.compile("(?m)^(\\d) +\\S+ +leader").matcher(status.output());
      leader[0] = row.find() ? Integer.parseInt(row.group(1)) - 1 : -1;
      return leader[0] >= 0;
    });
    return leader[0];
  }

  String operate(String... words) throws Exception {
    return run(
        program("lockd"), List.of(words), "--config", directory.resolve("operator/client.toml"));
  }

  /** Takes a lock from its holder, and frees it at once. */
  void breakNow(String lock) throws Exception {
    operate("break", lock, "--reason=maintenance", "--now");
  }

  /** Revokes a client's certificate, and makes each running node load the new revocation list. */
  void revoke(String identity) throws Exception {
    run(program("lockd"), "client", "revoke", directory, identity);
    byte[] list = Files.readAllBytes(directory.resolve("crl.pem"));
    for (int node = 0; node < nodes.size(); node++) {
      Files.write(nodeConfig(node).resolveSibling("crl.pem"), list);
      if (nodes.get(node).process().isAlive()) {
        nodes.get(node).signal("HUP");
      }
    }
  }

  /** Waits until the lock has a waiter. */
  void awaitWaiter(String lock) throws Exception {
    Programs.until(() -> hasWaiter(lock));
  }

  boolean hasWaiter(String lock) throws Exception {
    return operate("who", lock, "--json").replaceAll("\\s", "").contains("\"waiters\":[{");
  }

  @Override
  public void close() {
    nodes.forEach(Programs.Running::close);
  }
}
