package lockd;

import java.io.IOException;
import java.net.BindException;
import java.net.DatagramSocket;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Ports that no other test takes, even while their server is down. As in {@code
 * testing/servers/src/ports.rs}, a process claims a block with a UDP socket on its first port.
 */
final class Ports {
  private static final int START = 10_100;
  private static final int END = 15_000;
  private static final int BLOCK_PORTS = 25;

  /** Keeps the sockets from the garbage collector, which would close them. */
  private static final List<DatagramSocket> CLAIMS = new ArrayList<>();

  private static int next;
  private static int blockEnd;

  private Ports() {}

  /** Returns a port of 127.0.0.1 that is free for TCP and UDP, and never the same one twice. */
  static synchronized int free() throws IOException {
    while (true) {
      if (next == blockEnd) {
        int first = claimBlock();
        next = first + 1;
        blockEnd = first + BLOCK_PORTS;
      }
      int port = next++;
      if (canBind(port)) {
        return port;
      }
    }
  }

  /** Claims a block until the JVM exits, and returns its first port. */
  private static int claimBlock() throws IOException {
    int blocks = (END - START) / BLOCK_PORTS;
    int start = ThreadLocalRandom.current().nextInt(blocks);
    for (int block = start; block < start + blocks; block++) {
      int first = START + (block % blocks) * BLOCK_PORTS;
      try {
        CLAIMS.add(new DatagramSocket(local(first)));
        return first;
      } catch (BindException _) {
        // The block is taken, so try the next one.
      }
    }
    throw new BindException("the tests' ports are taken: run fewer suites at once");
  }

  private static boolean canBind(int port) throws IOException {
    try (Socket tcp = new Socket()) {
      tcp.setReuseAddress(true);
      tcp.bind(local(port));
      new DatagramSocket(local(port)).close();
      return true;
    } catch (BindException _) {
      return false;
    }
  }

  private static InetSocketAddress local(int port) {
    return new InetSocketAddress("127.0.0.1", port);
  }
}
