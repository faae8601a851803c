package lockd;

import java.io.IOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;

/** Resolves a node's address, and greets the first of its IP addresses that accepts. */
final class Dial implements Search.Greeting {
  /** A refusal at a remembered IP address, which another cell may have by now. */
  static final class Moved extends ConnectException {
    private static final long serialVersionUID = 1;

    Moved(InetAddress address, String refusal) {
      super("refused at its last known address " + address.getHostAddress() + ": " + refusal);
    }
  }

  private final String address;
  private final boolean offersRelay;
  private final Resolver resolver;
  private volatile long resolvingSince = Session.NEVER;
  private volatile Link link;
  private volatile boolean isCancelled;

  Dial(String address, boolean offersRelay, Resolver resolver) {
    this.address = address;
    this.offersRelay = offersRelay;
    this.resolver = resolver;
  }

  /** Returns the node's redirect, or null if {@link #link} leads to the leader. */
  Frame.Redirect greet(Tls tls, Dialer dialer) throws IOException {
    InetSocketAddress named = Config.address(address);
    if (named == null) {
      throw new IOException("the node's address does not have the form host:port");
    }
    String host = named.getHostString();
    resolvingSince = Dialer.now();
    Resolver.Result result = resolver.resolve(host, () -> isCancelled);
    IOException first = null;
    for (InetAddress each : result.addresses()) {
      Link next = open();
      try {
        return next.greet(new InetSocketAddress(each, named.getPort()), tls, dialer);
      } catch (IOException e) {
        next.close();
        if (e instanceof Link.Rejected && !result.isFresh()) {
          resolver.forget(host, each);
          throw new Moved(each, e.getMessage());
        } else if (!(e instanceof Link.Rejected)) {
          resolver.demote(host, each);
        }
        if (next.wasConnected()) {
          throw e;
        }
        first = first == null ? e : first;
      }
    }
    if (first != null) {
      throw first;
    }
    try {
      // The JVM's SOCKS proxy, if there is one, may know a name that this machine does not.
      return open().greet(named, tls, dialer);
    } catch (UnknownHostException _) {
      throw new UnknownHostException("no address is known");
    }
  }

  Link link() {
    return link;
  }

  @Override
  public long silentMillis() {
    return link == null ? Math.max(0, Dialer.now() - resolvingSince) : link.silentMillis();
  }

  @Override
  public boolean wasConnected() {
    return link != null && link.wasConnected();
  }

  @Override
  public synchronized void cancel() {
    isCancelled = true;
    if (link != null) {
      link.timeOut();
    }
  }

  private synchronized Link open() throws IOException {
    if (isCancelled) {
      throw new SocketTimeoutException("no answer in time");
    }
    link = new Link(address, offersRelay);
    return link;
  }
}
