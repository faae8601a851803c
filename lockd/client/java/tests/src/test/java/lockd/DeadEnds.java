package lockd;

import static lockd.Programs.spawn;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;

/**
 * Makes the addresses that a cell reports for its members useless to a child JVM, as they are from
 * outside a cluster. That JVM resolves their host name to sockets that close every connection.
 */
final class DeadEnds implements AutoCloseable {
  private final List<ServerSocket> sockets = new ArrayList<>();
  private final Path hosts;
  private volatile boolean wereTried;

  DeadEnds(Cell cell) throws IOException {
    hosts = Files.writeString(cell.directory.resolve("hosts"), "127.0.0.2 localhost\n");
    for (int port : cell.ports) {
      ServerSocket socket = new ServerSocket(port, 50, InetAddress.getByName("127.0.0.2"));
      sockets.add(socket);
      spawn(() -> {
        while (true) {
          Socket accepted = socket.accept();
          wereTried = true;
          accepted.close();
        }
      });
    }
  }

  /** Returns the option for the child JVM. */
  String option() {
    return "-Djdk.net.hosts.file=" + hosts;
  }

  boolean wereTried() {
    return wereTried;
  }

  @Override
  public void close() throws IOException {
    for (ServerSocket socket : sockets) {
      socket.close();
    }
  }
}
