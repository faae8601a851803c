package lockd;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.IntSupplier;

/** Forwards one TCP port on loopback to another, as {@code kubectl port-forward} does. */
final class Forwarder implements AutoCloseable {
  private final InetAddress loopback = InetAddress.getByName("127.0.0.1");
  private final ServerSocket server = new ServerSocket(0, 50, loopback);
  private final Set<Socket> sockets = ConcurrentHashMap.newKeySet();

  Forwarder(int target) throws IOException {
    this(() -> target);
  }

  /** Acts as a load balancer, which asks for the target of each connection. */
  Forwarder(IntSupplier targets) throws IOException {
    Programs.spawn(
        () -> {
          while (true) {
            Socket client = server.accept();
            int target = targets.getAsInt();
            Programs.spawn(() -> forward(client, target));
          }
        });
  }

  int port() {
    return server.getLocalPort();
  }

  @Override
  public void close() throws IOException {
    server.close();
    dropConnections();
  }

  void dropConnections() throws IOException {
    for (Socket socket : sockets) {
      socket.close();
    }
  }

  private long forward(Socket client, int target) throws IOException {
    sockets.add(client);
    try (client;
        Socket node = new Socket(loopback, target)) {
      Programs.spawn(() -> copy(node, client));
      return copy(client, node);
    }
  }

  private static long copy(Socket from, Socket to) throws IOException {
    try (to) {
      to.setTcpNoDelay(true);
      return from.getInputStream().transferTo(to.getOutputStream());
    }
  }
}
