package lockd;

import static lockd.LocksTest.assertFails;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import lockd.LockdException.Code;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

class NamesTest {
  private final InetAddress first = InetAddress.getByName("127.0.0.1");
  private final InetAddress second = InetAddress.getByName("127.0.0.2");
  private final Executor threads = task -> Engine.daemon(task).start();
  private final CompletableFuture<InetAddress[]> silence = new CompletableFuture<>();

  NamesTest() throws IOException {}

  @AfterEach
  void endLookups() {
    silence.cancel(false);
  }

  @Test
  void dialsShareOneLookupAndOneWait() {
    Name name = new Name();
    name.started(0);
    assertEquals(Session.NEVER, name.patience(4000));
    name.answered(5000, List.of(first));
    assertFalse(name.needsLookup(7000, false));
    assertTrue(name.needsLookup(7000, true));
    name.started(7000);
    assertEquals(
        List.of(250L, 50L, 0L),
        List.of(name.patience(7000), name.patience(7200), name.patience(7300)));
    assertFalse(name.needsLookup(99_000, true));
  }

  @Test
  void backgroundLookupsLeaveTheJvmsCacheEmptyMostOfTheTime() {
    Name name = new Name();
    assertTrue(name.needsLookup(0, false));
    name.answered(0, List.of(first));
    assertFalse(name.needsLookup(599_999, false));
    assertTrue(name.needsLookup(600_000, false));
  }

  @Test
  void failedLookupIsRetriedSoonInTheBackground() {
    Name name = new Name();
    name.failed(0, "no server");
    assertFalse(name.needsLookup(29_999, false));
    assertTrue(name.needsLookup(30_000, false));
  }

  @Test
  void addressesOutliveAFailureAndYieldToAFreshAnswer() {
    Name name = new Name();
    name.answered(0, List.of(first, second));
    name.failed(1, "no server");
    name.demote(first);
    assertEquals(List.of(second, first), name.addresses());
    name.answered(2, List.of(first));
    name.forget(first);
    assertEquals(List.of(first), name.addresses());
  }

  @Test
  void lockSurvivesAFailoverWhileDnsIsSilent() throws Exception {
    AtomicInteger lookups = new AtomicInteger();
    Resolver.Lookup once =
        host -> lookups.incrementAndGet() == 1 ? new InetAddress[] {first} : silence.join();
    try (Cell cell = new Cell()) {
      int leader = cell.leader();
      // Only the members have a name, so no dial has needed it before the failover.
      Lockd.Builder builder = cell.builder().config(cell.configWith(cell.ports.get(leader)));
      try (Lockd client = builder.lookup(once).connect()) {
        Guard guard = client.exclusive("a").acquire();
        until(() -> lookups.get() > 0);
        for (Programs.Running node : cell.nodes) {
          node.close();
        }
        until(() -> lookups.get() > 1);
        for (int node : List.of((leader + 1) % 3, (leader + 2) % 3)) {
          cell.nodes.set(node, cell.serve(node));
        }
        guard.close();
        assertEquals(2, lookups.get());
      }
    }
  }

  @Test
  void anotherCellAtARememberedAddressIsUnreachableAndForgotten() throws Exception {
    AtomicBoolean isDown = new AtomicBoolean();
    Resolver.Lookup lookup = host -> isDown.get() ? fail(host) : new InetAddress[] {first};
    var own = Programs.directory().resolve("own");
    Programs.run(Programs.program("lockd"), "init", own);
    Config config = Config.load(own.resolve("client/client.toml"), Map.of());
    Dialer dialer = new Dialer(() -> config, lookup, threads, () -> {});
    Resolver resolver = new Resolver(lookup, threads);
    Dial dial = new Dial("localhost:" + Cell.shared().ports.get(0), false, resolver);
    Tls tls = new Tls(config);
    assertThrows(Link.Rejected.class, () -> dial.greet(tls, dialer));
    isDown.set(true);
    until(() -> !resolver.resolve("localhost", () -> false).isFresh());
    assertThrows(Dial.Moved.class, () -> dial.greet(tls, dialer));
    assertThrows(UnknownHostException.class, () -> dial.greet(tls, dialer));
  }

  @Test
  void errorNamesAFailedOrSilentLookup() throws Exception {
    Map<String, Resolver.Lookup> faults =
        Map.of(
            "DNS lookup failed (no server",
            NamesTest::fail,
            "DNS lookup has had no answer",
            host -> silence.join());
    for (var fault : faults.entrySet()) {
      var builder =
          Cell.shared().builder().lookup(fault.getValue()).timeout(Duration.ofMillis(500));
      until(() ->
          assertFails(Code.UNAVAILABLE, "cannot connect", builder::connect)
              .getMessage()
              .contains(fault.getKey()));
    }
  }

  static InetAddress[] fail(String host) throws UnknownHostException {
    throw new UnknownHostException("no server knows " + host);
  }
}
