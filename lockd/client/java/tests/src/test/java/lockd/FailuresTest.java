package lockd;

import static lockd.LocksTest.assertFails;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import lockd.LockLostException.Reason;
import lockd.LockdException.Code;
import org.junit.jupiter.api.Test;

class FailuresTest {
  @Test
  void locksAndWaitsSurviveAKilledAndAFrozenLeader() throws Exception {
    try (Cell cell = new Cell();
        Lockd holder = cell.connect();
        Lockd waiter = cell.connect()) {
      Guard held = holder.exclusive("a").acquire();
      Future<Guard> next = spawn(waiter.exclusive("a")::acquire);
      cell.awaitWaiter("a");

      int killed = cell.leader();
      cell.nodes.get(killed).close();
      holder.exclusive("b").acquire().close();
      cell.nodes.set(killed, cell.serve(killed));
      cell.nodes.get(cell.leader()).signal("STOP");
      holder.exclusive("b").acquire().close();

      assertFalse(next.isDone());
      held.close();
      assertTrue(next.get().token() > held.token());
    }
  }

  @Test
  void leaseRunsOutWithoutTheCellAndTheNextAcquisitionWorks() throws Exception {
    try (Cell cell = new Cell();
        Lockd client = cell.builder().ttl(Duration.ofSeconds(3)).connect()) {
      CompletableFuture<LockLostException> loss = new CompletableFuture<>();
      Guard guard = client.exclusive("a").acquire().onLost(loss::complete);
      for (Programs.Running node : cell.nodes) {
        node.signal("STOP");
      }
      assertEquals(Reason.LEASE_RAN_OUT, loss.get().reason());
      Programs.until(() -> client.state() == ConnectionState.CONNECTING);
      for (Programs.Running node : cell.nodes) {
        node.signal("CONT");
      }
      assertTrue(client.exclusive("a").acquire().token() > guard.token());
      Programs.until(() -> client.state() == ConnectionState.CONNECTED);
      assertThrows(LockLostException.class, guard::close);
    }
  }

  @Test
  void renewalsKeepALockBeyondItsFirstLease() throws Exception {
    try (Lockd client = Cell.shared().builder().ttl(Duration.ofSeconds(4)).connect();
        Guard guard = client.exclusive("renewed").acquire()) {
      Thread.sleep(guard.remaining().plusSeconds(1).toMillis());
      guard.check();
    }
  }

  @Test
  void queriesBeyondTheQuotaAreRepeated() throws Exception {
    try (Cell cell = new Cell("[quota]", "requests_per_second = 20");
        Lockd client = cell.connect()) {
      for (int i = 0; i < 50; i++) {
        assertTrue(client.election("a").leader().isEmpty());
      }
    }
  }

  @Test
  void unreachableCellIsReportedWithEachAddress() throws Exception {
    try (ServerSocket mute = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"))) {
      int port = mute.getLocalPort();
      Path config = Cell.shared().configWith(port);
      spawn(() -> {
        while (true) {
          mute.accept().close();
        }
      });
      String text = "127.0.0.1:" + port + ": the node is busy, or this is not a node's port";
      // On a busy machine, a short timeout can end before the first attempt has failed.
      String message = "";
      for (int seconds = 1; !message.contains(text); seconds *= 2) {
        assertTrue(seconds < 64, message);
        Lockd.Builder builder = Lockd.builder().config(config).timeout(Duration.ofSeconds(seconds));
        message = assertFails(Code.UNAVAILABLE, "cannot connect", builder::connect).getMessage();
      }
    }
  }

  @Test
  void wrongIdentitiesAreRefusedWithTheReason() throws Exception {
    Cell cell = Cell.shared();
    Path foreign = Programs.directory().resolve("foreign");
    Programs.run(Programs.program("lockd"), "init", foreign);
    String text = Files.readString(cell.config);
    String files = "\"" + foreign + "/client/";
    Map<String, String> expected =
        Map.of(
            text.replace("\"ca.pem", files + "ca.pem"), "not from the authority",
            text.replace("\"cert.pem", files + "cert.pem").replace("\"key.pem", files + "key.pem"),
                "refuses this client's certificate",
            text.replaceAll("cell = .*", "cell = '" + "0".repeat(32) + "'"), "cell");
    for (var each : expected.entrySet()) {
      Path config = Files.writeString(cell.config.resolveSibling("wrong.toml"), each.getKey());
      assertFails(Code.REFUSED, each.getValue(), cell.builder().config(config)::connect);
    }
  }

  @Test
  void replacedCertificateIsUsedForTheNextConnection() throws Exception {
    Cell cell = Cell.shared();
    Programs.run(Programs.program("lockd"), "client", "add", cell.directory, "renewed");
    Path own = cell.directory.resolve("renewed");
    Path foreign = Programs.directory().resolve("foreign");
    Programs.run(Programs.program("lockd"), "init", foreign);
    try (Forwarder port = new Forwarder(cell.ports.get(cell.leader()))) {
      Path config = Files.move(cell.configWith(port.port()), own.resolve("forwarded.toml"));
      try (Lockd client = cell.builder().config(config).connect()) {
        Guard guard = client.exclusive("certificate").acquire();
        Programs.run("cp", "-r", own, foreign);
        Programs.run("cp", foreign + "/client/cert.pem", foreign + "/client/key.pem", own);
        port.dropConnections();
        assertFails(Code.REFUSED, "certificate", client.exclusive("refused")::tryAcquire);
        Programs.run("cp", foreign + "/renewed/cert.pem", foreign + "/renewed/key.pem", own);
        guard.close();
      }
    }
  }

  @Test
  void forwardedPortOfAFollowerSurvivesAFailover() throws Exception {
    try (Cell cell = new Cell()) {
      // On a busy machine the follower can become the leader, and then has nothing to relay.
      for (int attempt = 1; !failsOverBehindAFollower(cell); attempt++) {
        assertTrue(attempt < 5, "the holder never tried the members' own addresses");
      }
    }
  }

  /** Kills the leader while a relayed client holds a lock. Returns false if none was relayed. */
  private static boolean failsOverBehindAFollower(Cell cell) throws Exception {
    int leader = cell.leader();
    try (Forwarder port = new Forwarder(cell.ports.get((leader + 1) % 3));
        DeadEnds members = new DeadEnds(cell);
        Programs.Running holder =
            Programs.start(
                cell.directory,
                Map.of("LOCKD_CONFIG", cell.configWith(port.port()).toString()),
                Programs.java(System.getProperty("java.class.path")),
                members.option(),
                Holder.class.getName())) {
      holder.await("holding");
      boolean isRelayed = members.wereTried();
      if (isRelayed) {
        cell.nodes.get(leader).close();
      }
      holder.process().getOutputStream().close();
      // The client stays open, so the JVM ends only if all its threads are daemons.
      assertTrue(holder.finish().contains("released"));
      return isRelayed;
    }
  }

  /** Holds a lock until its input ends, and then confirms that it still had the lock. */
  static final class Holder {
    public static void main(String[] arguments) throws Exception {
      Duration patience = Duration.ofMinutes(2);
      Lockd client = Lockd.builder().ttl(patience).timeout(patience).connect();
      Guard guard = client.exclusive("a").acquire();
      System.out.println("holding");
      System.in.read();
      guard.close();
      System.out.println("released");
    }
  }
}
