package lockd;

import static lockd.LocksTest.assertFails;
import static lockd.Programs.spawn;
import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

class ReconnectTest {
  private final Cell cell = Cell.shared();
  private final int leader = cell.ports.get(cell.leader());

  ReconnectTest() throws Exception {}

  @Test
  void attemptsAtOneAddressOverlapAndAreBounded() throws Exception {
    Set<Socket> open = ConcurrentHashMap.newKeySet();
    AtomicInteger attempts = new AtomicInteger();
    AtomicInteger mostOpen = new AtomicInteger();
    try (ServerSocket frozen = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"));
        Forwarder balancer =
            new Forwarder(() -> attempts.get() < 8 ? frozen.getLocalPort() : leader)) {
      spawn(() -> {
        while (true) {
          Socket socket = frozen.accept();
          open.add(socket);
          spawn(() -> ignore(socket, open));
          mostOpen.accumulateAndGet(open.size(), Math::max);
          attempts.incrementAndGet();
        }
      });
      cell.builder().config(cell.configWith(balancer.port())).connect().close();
      // The end of a dropped attempt may arrive after the start of later ones.
      assertTrue(mostOpen.get() > 1 && mostOpen.get() < 8, mostOpen + " attempts at a time");
      until(open::isEmpty);
    }
  }

  @Test
  void halfReplacedIdentityIsNotUsed() throws Exception {
    for (String name : new String[] {"half", "whole"}) {
      Programs.run(Programs.program("lockd"), "client", "add", cell.directory, name);
    }
    Path own = cell.directory.resolve("half");
    try (Forwarder port = new Forwarder(leader)) {
      Path config = Files.move(cell.configWith(port.port()), own.resolve("forwarded.toml"));
      try (Lockd client = cell.builder().config(config).connect()) {
        Programs.run("cp", cell.directory + "/whole/cert.pem", own);
        port.dropConnections();
        client.exclusive("half").acquire().close();
        assertFails(LockdException.Code.CONFIG, "belong", cell.builder().config(config)::connect);

        Files.delete(own.resolve("key.pem"));
        port.dropConnections();
        client.exclusive("half").acquire().close();
      }
    }
  }

  /** Answers nothing, until the client closes the connection. */
  private static long ignore(Socket socket, Set<Socket> open) throws IOException {
    try (socket) {
      return socket.getInputStream().transferTo(OutputStream.nullOutputStream());
    } finally {
      open.remove(socket);
    }
  }
}
