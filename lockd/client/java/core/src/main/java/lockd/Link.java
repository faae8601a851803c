package lockd;

import java.io.BufferedInputStream;
import java.io.BufferedOutputStream;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketException;
import java.net.SocketTimeoutException;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import javax.net.ssl.SSLException;

/** One connection to a node. A thread of its own writes, so that sending never blocks. */
final class Link {
  static final byte[] PING = {7};

  private static final int VERSION = 5;

  /** Far more than the sessions' windows, so only a link that is stuck reaches it. */
  private static final int OUTBOX_FRAMES_MAX = 65_536;

  /** Tells the writer to stop. */
  private static final byte[] END = {};

  /** A node's refusal, which a retry with the same configuration would repeat. */
  static final class Rejected extends IOException {
    private static final long serialVersionUID = 1;

    Rejected(String message) {
      super(message);
    }
  }

  final String address;
  private final boolean offersRelay;
  private final WatchedSocket socket = new WatchedSocket();
  private final BlockingQueue<byte[]> outbox = new LinkedBlockingQueue<>();

  private DataInputStream in;
  private DataOutputStream out;
  private long node;
  private long roundTripMillis;
  private volatile boolean isLate;

  Link(String address, boolean offersRelay) {
    this.address = address;
    this.offersRelay = offersRelay;
  }

  /** Connects and greets the node. Returns its redirect, or null if it is the leader. */
  Frame.Redirect greet(InetSocketAddress remote, Tls tls, Dialer dialer) throws IOException {
    try {
      connect(remote, tls);
      return exchangeGreetings(HexFormat.of().parseHex(tls.config.cell()), dialer);
    } catch (IOException e) {
      String refusal = Tls.explain(e);
      if (refusal != null) {
        throw new Rejected(refusal);
      }
      if (isLate) {
        throw new SocketTimeoutException("no answer in time");
      } else if (isHangUp(e)) {
        String detail = e.getMessage() == null ? "connection closed" : e.getMessage();
        throw new IOException("the node is busy, or this is not a node's port: " + detail, e);
      }
      throw e;
    }
  }

  /** Ends a greeting that has taken too long. */
  void timeOut() {
    isLate = true;
    close();
  }

  /** Returns how long the greeting has been waiting for the peer, or 0 while it computes. */
  long silentMillis() {
    return socket.silentMillis();
  }

  /** Returns whether the TCP connection was established, even if it has failed since. */
  boolean wasConnected() {
    return socket.isConnected();
  }

  /** Returns the time that the leader took to answer Hello and Ping. */
  long roundTripMillis() {
    return roundTripMillis;
  }

  Search.Route route() {
    return new Search.Route(address, offersRelay, node);
  }

  void send(byte[] payload) {
    if (outbox.size() < OUTBOX_FRAMES_MAX) {
      outbox.add(payload);
    } else {
      close();
    }
  }

  Frame read() throws IOException {
    Frame frame = Frame.read(in);
    if (frame instanceof Frame.Dismissed dismissed) {
      String reason = dismissed.reason();
      throw dismissed.isFinal() ? new Rejected(reason) : new IOException(reason);
    }
    return frame;
  }

  /** Writes the payloads that are passed to {@link #send}, until the link is closed. */
  void writeAll() {
    try {
      for (byte[] payload = outbox.take(); payload != END; payload = outbox.take()) {
        write(payload);
        if (outbox.isEmpty()) {
          out.flush();
        }
      }
    } catch (IOException | InterruptedException | Error _) {
      close();
    }
  }

  /** Closes the TCP socket and not the TLS socket, which would wait for a blocked write. */
  void close() {
    try {
      socket.close();
    } catch (IOException _) {
      // Ignore a failed close: the socket is unusable either way.
    }
    outbox.add(END);
  }

  /** Returns whether the peer accepted the connection, and then closed it or failed in TLS. */
  private boolean isHangUp(IOException e) {
    return wasConnected()
        && (e instanceof EOFException || e instanceof SocketException || e instanceof SSLException);
  }

  private void connect(InetSocketAddress remote, Tls tls) throws IOException {
    socket.setTcpNoDelay(true);
    socket.connect(remote);
    Socket secured = tls.secure(socket, offersRelay);
    in = new DataInputStream(new BufferedInputStream(secured.getInputStream()));
    out = new DataOutputStream(new BufferedOutputStream(secured.getOutputStream()));
  }

  private Frame.Redirect exchangeGreetings(byte[] cell, Dialer dialer) throws IOException {
    write(new Encoder().number(0).number(VERSION).raw(cell).finish());
    write(PING);
    out.flush();
    long start = Dialer.now();
    if (!(read() instanceof Frame.Welcome welcome) || welcome.version() != VERSION) {
      throw new Rejected("the node does not speak protocol version " + VERSION + ": upgrade it");
    } else if (!Arrays.equals(welcome.cell(), cell)) {
      throw new Rejected(
          "the node belongs to another cell than `cell` of the configuration: check `cell` and"
              + " `nodes` in client.toml");
    }
    for (Frame frame = read(); !(frame instanceof Frame.Pong); frame = read()) {
      if (frame instanceof Frame.Redirect redirect) {
        return redirect;
      } else if (frame instanceof Frame.Members list) {
        dialer.learn(list);
      }
    }
    node = welcome.node();
    roundTripMillis = Dialer.now() - start;
    return null;
  }

  private void write(byte[] payload) throws IOException {
    out.writeInt(Integer.reverseBytes(payload.length));
    out.write(payload);
  }
}
