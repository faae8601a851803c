package lockd;

import static lockd.LocksTest.assertFails;
import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.util.List;
import java.util.concurrent.Future;
import lockd.LockdException.Code;
import org.junit.jupiter.api.Test;

class SilenceTest {
  @Test
  void silentConnectionStaysInUse() throws Exception {
    try (Cell cell = new Cell(1);
        Forwarder port = new Forwarder(cell.ports.get(0));
        Lockd client =
            cell.builder().config(cell.configWith(port.port())).lookup(NamesTest::fail).connect()) {
      port.refuseConnections();
      port.pause();
      Future<Guard> guard = spawn(client.exclusive("a")::acquire);
      until(() -> client.state() == ConnectionState.CONNECTING);
      port.resume();
      guard.get().close();
      until(() -> client.state() == ConnectionState.CONNECTED);
    }
  }

  @Test
  void lockIsKeptWhileAnyOneNodeIsReachable() throws Exception {
    Cell cell = Cell.shared();
    InetAddress front = InetAddress.getByName("127.0.0.2");
    try (Forwarder a = new Forwarder(front, cell.ports.get(0));
        Forwarder b = new Forwarder(front, cell.ports.get(1));
        Forwarder c = new Forwarder(front, cell.ports.get(2));
        Lockd client = cell.builder().lookup(host -> new InetAddress[] {front}).connect()) {
      Guard guard = client.exclusive("routes/held").acquire();
      for (Forwarder only : List.of(a, b, c)) {
        List.of(a, b, c).forEach(Forwarder::pause);
        only.resume();
        client.exclusive("routes/next").acquire().close();
      }
      guard.close();
    }
  }

  @Test
  void timeoutTellsASlowLeaderFromNoLeader() throws Exception {
    String slow = "although the leader is connected; the cell may be slow";
    try (Cell cell = new Cell(1);
        Lockd client = cell.connect()) {
      until(() -> timeoutOf(client).endsWith(slow));
      cell.nodes.get(0).signal("STOP");
      spawn(client.election("a")::leader);
      until(() -> timeoutOf(client).contains("`lockd status`"));
      cell.nodes.get(0).close();
      until(() -> timeoutOf(client).contains("localhost:" + cell.ports.get(0) + ": "));
      String message = timeoutOf(client);
      cell.nodes.set(0, cell.serve(0));
      assertTrue(message.contains("`lockd status` shows the state of the nodes"), message);
      assertFalse(message.contains(slow), message);
    }
  }

  /** Returns the message for a call whose timeout ends in the client's present state. */
  private static String timeoutOf(Lockd client) {
    return assertFails(
            Code.UNAVAILABLE,
            "cannot ask: no answer",
            () -> client.engine.patience(Session.NEVER, 0, "ask"))
        .getMessage();
  }
}
