package lockd;

import static java.lang.System.Logger.Level.DEBUG;

import java.io.IOException;
import java.security.SecureRandom;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.LockSupport;
import java.util.function.LongConsumer;
import java.util.function.LongFunction;
import java.util.function.Supplier;
import lockd.LockdException.Code;

/**
 * Connects a {@link Session} to the clock and the network, and replaces it when it has ended. This
 * object's monitor guards the session. No I/O and no code of the user runs under it.
 */
final class Engine {
  static final System.Logger LOG = System.getLogger("lockd");

  /** Timers stop while the machine is suspended, so the clock is read at least this often. */
  private static final long SLEEP_MAX_MS = 1000;

  /** The shortest time between two connections, in case a node welcomes clients and then fails. */
  private static final long RECONNECT_MIN_MS = 100;

  /** How often a caller that has no answer yet checks whether the nodes reject this client. */
  private static final long REJECTION_CHECK_MS = 100;

  private static final long QUERY_RETRY_MIN_MS = 20;
  private static final long QUERY_RETRY_MAX_MS = 250;

  private record Query(byte[] frame, CompletableFuture<Frame.Answer> answer) {}

  /** Daemon threads for timers, sockets and listeners. Idle ones end, so this needs no shutdown. */
  final Executor threads =
      new ThreadPoolExecutor(
          0, Integer.MAX_VALUE, 1, TimeUnit.SECONDS, new SynchronousQueue<>(), Engine::daemon);

  /** The time that the cell has for its first answer to a call, milliseconds. */
  final long timeout;

  private final Session.Settings settings;
  private final Dialer dialer;
  private final LeaseClock clock = new LeaseClock();
  private final SecureRandom random = new SecureRandom();
  private final Map<Long, Query> queries = new HashMap<>();
  private Session session;
  private Link link;
  private Silence silence;
  private long lastQuery;
  private long wakeAt;
  private boolean isClosed;
  private boolean isStopped;

  Engine(Supplier<Config> source, Session.Settings settings, long timeout) {
    this.settings = settings;
    this.timeout = timeout;
    this.dialer = new Dialer(source, threads);
  }

  /** Starts the threads, and waits for the first session. */
  void start() throws InterruptedException {
    Session first = session();
    threads.execute(this::keepTime);
    threads.execute(this::keepConnected);
    awaitAnswer(first.settled, "connect", now() + timeout);
    checkOpened(first);
  }

  synchronized long now() {
    return clock.now();
  }

  /** Returns the current session, which is a new one if the last one has ended. */
  synchronized Session session() {
    checkNotClosed();
    long now = clock.now();
    if (session == null || !session.isAlive(now)) {
      byte[] nonce = new byte[19];
      random.nextBytes(nonce);
      for (int i = 0; i < nonce.length; i++) {
        nonce[i] |= (byte) 0x80;
      }
      nonce[nonce.length - 1] = 1;
      session = new Session(nonce, settings, this::send, dialer::describeRejection);
      if (link != null) {
        session.connected(now);
      }
      reschedule();
    }
    return session;
  }

  /** Runs an action on a session, with the current time. */
  synchronized <T> T apply(LongFunction<T> action) {
    T result = action.apply(clock.now());
    reschedule();
    return result;
  }

  synchronized void run(LongConsumer action) {
    action.accept(clock.now());
    reschedule();
  }

  /** Throws if the cell has refused to open this session. */
  synchronized void checkOpened(Session opened) {
    if (opened.refusal() != null) {
      throw new LockdException(Code.REFUSED, "cannot open a session: " + opened.refusal().text());
    }
  }

  /** Asks the leader for the first holder of a lock. Retries a busy cell until the timeout. */
  Frame.Answer query(String lock) throws InterruptedException {
    long giveUpAt = now() + timeout;
    Backoff backoff = new Backoff(QUERY_RETRY_MIN_MS, QUERY_RETRY_MAX_MS, System.nanoTime());
    while (true) {
      Frame.Answer answer = queryOnce(lock, giveUpAt);
      long delay = backoff.next();
      if (answer.refusal() == null || !answer.refusal().retry() || now() + delay >= giveUpAt) {
        return answer;
      }
      Thread.sleep(delay);
    }
  }

  private Frame.Answer queryOnce(String lock, long giveUpAt) throws InterruptedException {
    long id;
    Query query;
    synchronized (this) {
      checkNotClosed();
      id = ++lastQuery;
      Encoder frame = new Encoder().number(4).number(id).number(2).string(lock);
      // The query's last fields: skip no holders, skip no waiters, list at most one, and accept no
      // stale answer.
      frame.number(0).number(0).number(1).bool(false);
      query = new Query(frame.finish(), new CompletableFuture<>());
      queries.put(id, query);
      send(query.frame());
      reschedule();
    }
    try {
      return awaitAnswer(query.answer(), "query lock " + lock, giveUpAt);
    } finally {
      synchronized (this) {
        queries.remove(id);
      }
    }
  }

  /** Returns how long a caller without an answer may sleep. Throws if it should give up. */
  long patience(long giveUpAt, String action) {
    checkNotClosed();
    long left = giveUpAt - now();
    if (dialer.isRejected() || left <= 0 && dialer.isRejectedWhereReachable()) {
      throw new LockdException(Code.REFUSED, "cannot " + action + dialer.describeFailures());
    } else if (left <= 0) {
      String text = "cannot " + action + ": no leader answered over TCP within " + timeout + " ms";
      throw new LockdException(Code.UNAVAILABLE, text + dialer.describeFailures());
    }
    return Math.min(left, REJECTION_CHECK_MS);
  }

  /** Closes the session, and waits for the cell's confirmation up to the timeout. */
  void close() {
    CompletableFuture<Frame.Outcome> closed;
    synchronized (this) {
      if (isClosed) {
        return;
      }
      isClosed = true;
      // A session that was never usable holds no locks, so do not wait for the cell to confirm its
      // end.
      boolean isUsable = session.deadline() != Session.NEVER;
      closed = apply(session::close).outcome.copy();
      closed.completeOnTimeout(null, isUsable ? timeout : 0, TimeUnit.MILLISECONDS);
    }
    closed.join();
    synchronized (this) {
      isStopped = true;
      session.abort();
      disconnect();
      notifyAll();
    }
    dialer.close();
  }

  /** Waits at most {@code millis} for a future that never fails. Returns whether it is done. */
  static boolean await(CompletableFuture<?> future, long millis) throws InterruptedException {
    try {
      future.get(millis, TimeUnit.MILLISECONDS);
      return true;
    } catch (TimeoutException | ExecutionException e) {
      return future.isDone();
    }
  }

  private <T> T awaitAnswer(CompletableFuture<T> answer, String action, long giveUpAt)
      throws InterruptedException {
    while (!answer.isDone()) {
      await(answer, patience(giveUpAt, action));
    }
    return answer.join();
  }

  private synchronized void checkNotClosed() {
    if (isClosed) {
      throw new LockdException(Code.CLOSED, "the client is closed: connect a new one");
    }
  }

  private synchronized void keepTime() {
    while (!isStopped) {
      long now = clock.now();
      session.tick(now);
      if (link != null && now >= Math.min(silence.giveUpAt(), session.suspectAt())) {
        disconnect();
      } else if (link != null && now >= pingDue()) {
        link.send(Link.PING);
        silence.pinged(now);
      }
      wakeAt = Math.min(due(), now + SLEEP_MAX_MS);
      try {
        wait(Math.max(1, wakeAt - now));
      } catch (InterruptedException e) {
        // Ignore the interrupt: renewals stop only when the client is closed.
      }
    }
  }

  private void keepConnected() {
    for (Link found = dialer.find(); found != null; found = dialer.find()) {
      LOG.log(DEBUG, "connected to the leader by way of {0}", found.address);
      long since = now();
      threads.execute(found::writeAll);
      try {
        connected(found);
        while (true) {
          receive(found, found.read());
        }
      } catch (IOException e) {
        disconnect();
        found.close();
        LOG.log(DEBUG, "disconnected from {0}: {1}", found.address, e);
      }
      LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(since + RECONNECT_MIN_MS - now()));
    }
  }

  private synchronized void connected(Link found) throws IOException {
    if (isStopped) {
      throw new IOException("the client is closed");
    }
    long now = clock.now();
    link = found;
    silence = new Silence(now, found.greetingMillis());
    session.connected(now);
    queries.values().forEach(query -> send(query.frame()));
    reschedule();
  }

  private synchronized void receive(Link from, Frame frame) throws IOException {
    if (from != link || frame instanceof Frame.Redirect) {
      throw new IOException("the node no longer serves this client");
    }
    silence.heard();
    if (frame instanceof Frame.Members members) {
      dialer.learn(members);
    } else if (frame instanceof Frame.Answer answer && queries.containsKey(answer.id())) {
      queries.get(answer.id()).answer().complete(answer);
    } else {
      session.receive(clock.now(), frame);
    }
    reschedule();
  }

  private synchronized void disconnect() {
    if (link != null) {
      link.close();
      link = null;
      session.disconnected(clock.now());
    }
  }

  private void send(byte[] payload) {
    if (link != null) {
      link.send(payload);
      silence.sent(clock.now());
    }
  }

  /** Wakes the timer if something has become due before the end of its sleep. */
  private void reschedule() {
    if (due() < wakeAt) {
      notifyAll();
    }
  }

  private long due() {
    if (link == null) {
      return session.due();
    }
    long giveUpAt = Math.min(silence.giveUpAt(), session.suspectAt());
    return Math.min(session.due(), Math.min(giveUpAt, pingDue()));
  }

  private long pingDue() {
    return silence.pingDue(session.hasPending() || !queries.isEmpty());
  }

  private static Thread daemon(Runnable task) {
    Thread thread = new Thread(null, task, "lockd", 0, false);
    thread.setDaemon(true);
    return thread;
  }
}
