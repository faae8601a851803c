package lockd;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntSupplier;

/** Forwards one TCP port on loopback to another, as {@code kubectl port-forward} does. */
final class Forwarder implements AutoCloseable {
  private final InetAddress loopback = InetAddress.getByName("127.0.0.1");
  private final ServerSocket server;
  private final Set<Socket> sockets = ConcurrentHashMap.newKeySet();
  private final AtomicBoolean isAnswered = new AtomicBoolean(true);
  private boolean isPaused;

  /** Counts the requests that follow an answer, which are the round trips of a single client. */
  final AtomicInteger flights = new AtomicInteger();

  Forwarder(int target) throws IOException {
    this(() -> target);
  }

  /** Acts as a load balancer, which asks for the target of each connection. */
  Forwarder(IntSupplier targets) throws IOException {
    this(InetAddress.getByName("127.0.0.1"), Ports.free(), targets);
  }

  /** Forwards a port of another loopback address to the same port of 127.0.0.1. */
  Forwarder(InetAddress front, int port) throws IOException {
    this(front, port, () -> port);
  }

  private Forwarder(InetAddress front, int port, IntSupplier targets) throws IOException {
    server = new ServerSocket(port, 50, front);
    Programs.spawn(() -> {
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
    resume();
  }

  void refuseConnections() throws IOException {
    server.close();
  }

  /** Holds back all bytes until {@link #resume}. */
  synchronized void pause() {
    isPaused = true;
  }

  synchronized void resume() {
    isPaused = false;
    notifyAll();
  }

  void dropConnections() throws IOException {
    for (Socket socket : sockets) {
      socket.close();
    }
  }

  private synchronized void awaitResume() throws InterruptedException {
    while (isPaused) {
      wait();
    }
  }

  private Void forward(Socket client, int target) throws Exception {
    sockets.add(client);
    try (client;
        Socket node = new Socket(loopback, target)) {
      Programs.spawn(() -> copy(node, client, true));
      return copy(client, node, false);
    }
  }

  private Void copy(Socket from, Socket to, boolean isAnswer) throws Exception {
    try (to) {
      to.setTcpNoDelay(true);
      byte[] buffer = new byte[16384];
      for (int length; (length = from.getInputStream().read(buffer)) >= 0; ) {
        if (isAnswered.getAndSet(isAnswer) && !isAnswer) {
          flights.incrementAndGet();
        }
        awaitResume();
        to.getOutputStream().write(buffer, 0, length);
      }
      return null;
    }
  }
}
