package lockd;

import static lockd.LocksTest.assertFails;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.List;
import lockd.LockdException.Code;
import org.junit.jupiter.api.Test;

/** Tests a client that starts while its cell is down. */
class BackgroundTest {
  @Test
  void clientBecomesReadyWithoutACall() throws Exception {
    try (Cell cell = new Cell(1)) {
      cell.nodes.get(0).close();
      Lockd.Builder builder = cell.builder().connectInBackground();
      try (Lockd unused = builder.connect();
          Lockd timedOut = builder.timeout(Duration.ofMillis(1)).connect()) {
        assertFails(Code.UNAVAILABLE, "no answer", timedOut.exclusive("a")::acquire);
        assertEquals(ConnectionState.CONNECTING, unused.state());

        cell.nodes.set(0, cell.serve(0));
        until(() -> unused.state() == ConnectionState.CONNECTED);
        until(() -> timedOut.state() == ConnectionState.CONNECTED);
        unused.exclusive("a").tryAcquire().orElseThrow().close();
      }
    }
  }

  @Test
  void idleClientLogsTheCauseOfEachOutageOnce() throws Exception {
    try (Cell cell = new Cell(1);
        Warnings warnings = new Warnings()) {
      cell.nodes.get(0).close();
      String cause = "localhost:" + cell.ports.get(0) + ": ";
      Lockd.Builder builder = cell.builder().timeout(Duration.ofMillis(1));
      try (Lockd client = builder.connectInBackground().connect()) {
        until(() -> !warnings.containing(cause).isEmpty());
        cell.nodes.set(0, cell.serve(0));
        until(() -> client.state() == ConnectionState.CONNECTED);
        assertEquals(1, warnings.containing(cause).size());

        cell.nodes.get(0).close();
        until(() -> warnings.containing(cause).size() > 1);
      }
    }
  }

  @Test
  void shortOutageIsNotLogged() throws Exception {
    try (Cell cell = new Cell(1);
        Warnings warnings = new Warnings();
        Lockd client = cell.connect()) {
      cell.nodes.get(0).close();
      until(() -> client.state() != ConnectionState.CONNECTED);
      cell.nodes.set(0, cell.serve(0));
      until(() -> client.state() == ConnectionState.CONNECTED);
      assertEquals(List.of(), warnings.containing("localhost:" + cell.ports.get(0) + ": "));
    }
  }

  @Test
  void clientClosesWithoutTheCell() throws Exception {
    Lockd.Builder builder = Cell.shared().builder().lookup(NamesTest::fail);
    Lockd client = builder.timeout(Duration.ofDays(1)).connectInBackground().connect();
    var waiter =
        Programs.spawn(() -> assertFails(Code.CLOSED, "closed", client.exclusive("a")::acquire));
    until(() -> !client.engine.waiters.isEmpty());
    client.close();
    waiter.get();
  }

  @Test
  void localErrorIsReportedAtOnce() {
    Lockd.Builder builder = Lockd.builder().config(Programs.directory().resolve("missing.toml"));
    LockdException usual = assertThrows(LockdException.class, builder::connect);
    assertFails(usual.code(), "missing.toml", builder.connectInBackground()::connect);
  }

  @Test
  void refusedCertificateIsReportedAtTheFirstUse() throws Exception {
    try (Cell cell = new Cell(1)) {
      cell.nodes.get(0).close();
      cell.revoke("client");
      cell.nodes.set(0, cell.serve(0));
      try (Lockd client = cell.builder().connectInBackground().connect()) {
        assertFails(Code.REFUSED, "revoked", client.exclusive("a")::acquire);
        until(() -> client.state() == ConnectionState.REFUSED);
      }
    }
  }
}
