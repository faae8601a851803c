package lockd;

import static java.lang.System.Logger.Level.DEBUG;
import static java.lang.System.Logger.Level.WARNING;

import java.io.IOException;
import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.LongConsumer;
import java.util.function.LongFunction;
import java.util.function.Supplier;
import lockd.Dialer.LinkState;
import lockd.LockdException.Code;

/**
 * Connects a {@link Session} to the clock and the network, and replaces it when it has ended. This
 * object's monitor guards the sessions. No I/O and no code of the user runs under it.
 *
 * <p>The engine's threads survive any {@link Error}, because another part of the program may fill
 * the heap for a moment. They then connect again, which repeats all unanswered requests. So their
 * code has no pattern switch: one whose first run finds the heap full can fail for good.
 */
final class Engine {
  static final System.Logger LOG = System.getLogger("lockd");

  /** Timers stop while the machine is suspended, so the clock is read at least this often. */
  private static final long SLEEP_MAX_MS = 1000;

  /** The shortest time between two connections, in case a node welcomes clients and then fails. */
  private static final long RECONNECT_MIN_MS = 100;

  private static final long PAUSE_AFTER_ERROR_NS = 50_000_000;
  private static final long QUERY_RETRY_MIN_MS = 20;
  private static final long QUERY_RETRY_MAX_MS = 250;

  private record Query(byte[] frame, CompletableFuture<Frame.Answer> answer) {}

  /** Daemon threads for timers, sockets and listeners. Idle ones end, so this needs no shutdown. */
  final Executor threads =
      new ThreadPoolExecutor(
          0, Integer.MAX_VALUE, 1, TimeUnit.SECONDS, new SynchronousQueue<>(), Engine::daemon);

  /** The context of each thread that uses the client. */
  final ThreadLocal<ThreadLocks> threadLocks = ThreadLocal.withInitial(ThreadLocks::new);

  /** One platform thread, which ends when it is idle. */
  private final Executor errands =
      new ThreadPoolExecutor(
          0, 1, 1, TimeUnit.SECONDS, new LinkedBlockingQueue<>(), Engine::daemon);

  /** The time that the cell has for its first answer to a call, milliseconds. */
  final long timeout;

  /** The waiting callers, who are woken when the client is closed or the nodes reject it. */
  final Set<Signal> waiters = ConcurrentHashMap.newKeySet();

  /** The current session's acquisitions that are not released. The monitor guards the set. */
  final Set<Hold> holds = new HashSet<>();

  final Limits limits = new Limits();

  /** The monitor guards the lost sessions, which never include those of {@link Cooldown}s. */
  final LostSessions lostSessions;

  /** Callers queue here, so that renewals compete for the monitor with only one of them. */
  private final Object turnstile = new Object();

  private final Session.Settings settings;
  private final Dialer dialer;
  private final LeaseClock clock = new LeaseClock();
  private final SecureRandom random = new SecureRandom();
  private final Map<Long, Query> queries = new HashMap<>();
  private final Chore.Backlog backlog = new Chore.Backlog();
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();

  /** The sessions that use the link: {@link #session}, and those of {@link Cooldown}s. */
  private final List<Session> sessions = new ArrayList<>();

  private Session session;
  private LostSessions.Usage usage;
  private Link link;
  private LinkState linkState = LinkState.CLOSED;
  private Silence silence;
  private long lastQuery;
  private long wakeAt;
  private long stopAt = Session.NEVER;

  /** An {@link Error} may have kept a request from being sent. */
  private volatile boolean mayHaveDroppedFrame;

  /** Whether there is a link, and it is not silent. */
  private volatile boolean isConnected;

  private volatile boolean isClosed;

  Engine(Supplier<Config> source, Resolver.Lookup lookup, Session.Settings settings, long timeout) {
    this.settings = settings;
    this.timeout = timeout;
    this.dialer = new Dialer(source, lookup, threads, this::wakeWaiters);
    this.lostSessions = new LostSessions(settings.ttl(), () -> ++lastQuery, this::send);
  }

  /** Starts the threads, and returns the first session, which they open. */
  Session start() {
    Session first = apply(this::session);
    threads.execute(this::keepTime);
    threads.execute(this::keepConnected);
    return first;
  }

  /** Waits until the cell has opened the first session. */
  void awaitOpened(Session first) throws InterruptedException {
    awaitAnswer(first.settled, "connect", now() + timeout);
    checkOpened(first);
  }

  /** From now on, logs each search for the leader that outlasts the timeout. */
  void warnOfOutages() {
    dialer.warnAfter(timeout);
  }

  long now() {
    return apply(now -> now);
  }

  ConnectionState state() {
    if (isClosed) {
      return ConnectionState.CLOSED;
    } else if (isConnected) {
      return ConnectionState.CONNECTED;
    }
    return dialer.isRejectedWhereReachable() ? ConnectionState.REFUSED : ConnectionState.CONNECTING;
  }

  /**
   * Runs an action under the monitor, with the current time. The outermost call first ends the
   * holds that have passed their limit. A nested call must not, as its caller may iterate over
   * them.
   */
  <T> T apply(LongFunction<T> action) {
    if (Thread.holdsLock(this)) {
      return enter(action, false);
    } else if (Thread.currentThread().isVirtual()) {
      // The renewals would queue behind a virtual thread that gets the monitor, but no carrier.
      return new Errand<>(this, action).runOn(errands);
    }
    synchronized (turnstile) {
      return enter(action, true);
    }
  }

  void run(LongConsumer action) {
    apply(now -> {
      action.accept(now);
      return null;
    });
  }

  synchronized void postpone(Chore chore) {
    backlog.add(chore);
  }

  /** Returns the current session, or a new one if the last has ended. Needs the monitor. */
  Session session(long now) {
    checkNotClosed();
    if (session == null || !session.isAlive(now)) {
      holds.clear();
      limits.clear();
      if (usage != null) {
        lostSessions.check(now, usage);
      }
      Session created = create(settings);
      LostSessions.Usage unused = new LostSessions.Usage(created);
      session = attach(now, created);
      usage = unused;
    }
    return session;
  }

  /** Returns the users of the current session. Needs the monitor. */
  LostSessions.Usage usage() {
    return usage;
  }

  /** Creates a further session, which the cell ends after {@code ttl} once it is detached. */
  Session createUnrenewed(long ttl) {
    return create(
        new Session.Settings(ttl, ttl, ttl / 2, settings.description(), settings.labels()));
  }

  /** Lets a session use the link. Needs the monitor. */
  Session attach(long now, Session added) {
    if (!sessions.contains(added)) {
      sessions.add(added);
      if (link != null) {
        added.connected(now);
      }
    }
    return added;
  }

  /** Stops renewing a session, without closing it. Needs the monitor. */
  void detach(long now, Session removed) {
    sessions.remove(removed);
    removed.disconnected(now);
  }

  /** Throws if the cell has refused to open this session. */
  void checkOpened(Session opened) {
    Frame.Refusal refusal = apply(now -> opened.refusal());
    if (refusal != null) {
      throw new LockdException(Code.REFUSED, "cannot open a session: " + refusal.text());
    }
  }

  void checkNotClosed() {
    if (isClosed) {
      throw closed();
    }
  }

  /** Asks the leader for a page of a lock's holders. Retries a busy cell until the timeout. */
  Frame.Answer query(String lock, int skipped, int limit) throws InterruptedException {
    long giveUpAt = now() + timeout;
    Backoff backoff = new Backoff(QUERY_RETRY_MIN_MS, QUERY_RETRY_MAX_MS, System.nanoTime());
    while (true) {
      Frame.Answer answer = queryOnce(lock, skipped, limit, giveUpAt);
      Frame.Refusal refusal = answer.refusal();
      long delay = backoff.next();
      if (refusal == null) {
        return answer;
      } else if (!refusal.retry() || now() + delay >= giveUpAt) {
        String text = "cannot query lock " + lock + ": " + refusal.text();
        throw new LockdException(refusal.retry() ? Code.UNAVAILABLE : Code.REFUSED, text);
      }
      Thread.sleep(delay);
    }
  }

  /** Waits for a future that an answer of the cell completes. */
  <T> T awaitAnswer(CompletableFuture<T> answer, String action, long giveUpAt)
      throws InterruptedException {
    Signal signal = new Signal().raiseAt(answer);
    try {
      waiters.add(signal);
      while (!answer.isDone()) {
        signal.await(patience(now(), giveUpAt, action));
      }
      return answer.getNow(null);
    } finally {
      waiters.remove(signal);
    }
  }

  /** Returns how long a caller without an answer may sleep. Throws if it should give up. */
  long patience(long now, long giveUpAt, String action) {
    // A frozen process could not hear the cell, so the timeout starts again at the thaw.
    long left = Math.max(giveUpAt, clock.thawedAt + timeout) - now;
    if (stopped.isDone()) {
      throw closed();
    } else if (dialer.isRejected() || left <= 0 && dialer.isRejectedWhereReachable()) {
      throw new LockdException(Code.REFUSED, "cannot " + action + dialer.describeFailures());
    } else if (left <= 0) {
      String text = "cannot " + action + ": no answer over TCP within " + timeout + " ms";
      var ttl = dialer.describeShortTtl();
      if (isConnected) {
        text += ", although the leader is connected; " + ttl.orElse("the cell may be slow");
      } else {
        text += "; " + ttl.orElse("`lockd status` shows the state of the nodes");
        text += dialer.describeFailures();
      }
      throw new LockdException(Code.UNAVAILABLE, text);
    }
    return left;
  }

  /**
   * Gives up all locks but those that are kept at close, and waits for the cell's confirmation up
   * to the timeout. The session ends with its last lock.
   */
  void close() {
    CompletableFuture<?> confirmed = apply(this::beginClose);
    wakeWaiters();
    try {
      if (confirmed == stopped) {
        Signal.join(stopped);
      } else {
        new Signal().raiseAt(confirmed).await(timeout);
      }
    } catch (InterruptedException _) {
      Thread.currentThread().interrupt();
    }
  }

  static Thread daemon(Runnable task) {
    return Thread.ofPlatform()
        .name("lockd")
        .daemon()
        .inheritInheritableThreadLocals(false)
        .unstarted(task);
  }

  private synchronized <T> T enter(LongFunction<T> action, boolean isOutermost) {
    try {
      long now = clock.now();
      if (isOutermost) {
        limits.enforce(now);
      }
      T result = action.apply(now);
      reschedule();
      return result;
    } catch (Error e) {
      mayHaveDroppedFrame = true;
      notifyAll();
      throw e;
    }
  }

  private Session create(Session.Settings chosen) {
    byte[] nonce = new byte[19];
    random.nextBytes(nonce);
    for (int i = 0; i < nonce.length; i++) {
      nonce[i] |= (byte) 0x80;
    }
    nonce[nonce.length - 1] = 1;
    return new Session(nonce, chosen, this::send, dialer::describeObstacle);
  }

  private Frame.Answer queryOnce(String lock, int skipped, int limit, long giveUpAt)
      throws InterruptedException {
    checkNotClosed();
    long id = apply(now -> ++lastQuery);
    Encoder frame = new Encoder().number(4).number(id).number(2).string(lock);
    // Skip no waiters, and accept no stale answer.
    frame.number(skipped).number(0).number(limit).bool(false);
    Query query = new Query(frame.finish(), new CompletableFuture<>());
    try {
      run(now -> {
        queries.put(id, query);
        send(query.frame());
      });
      return awaitAnswer(query.answer(), "query lock " + lock, giveUpAt);
    } finally {
      run(now -> queries.remove(id));
    }
  }

  private CompletableFuture<?> beginClose(long now) {
    if (isClosed) {
      return CompletableFuture.completedFuture(null);
    }
    isClosed = true;
    lostSessions.stop();
    closeIfUnused(now);
    if (stopAt != Session.NEVER) {
      return stopped;
    }
    return CompletableFuture.allOf(
        List.copyOf(holds).stream()
            .filter(hold -> !hold.outlivesClient())
            .map(hold -> hold.abandon(Session.CLIENT_CLOSED))
            .toArray(CompletableFuture<?>[]::new));
  }

  /** Continues closing the client, unless a running job still has a lock. */
  private void closeIfUnused(long now) {
    if (stopAt == Session.NEVER && holds.stream().noneMatch(Hold::outlivesClient)) {
      // A session that was never usable holds no locks, so do not wait for the cell to confirm its
      // end.
      boolean isUsable = session.deadline() != Session.NEVER;
      session.close(now);
      limits.clear();
      stopAt = now + (isUsable ? timeout : 0);
    }
    if (now >= stopAt || stopAt != Session.NEVER && session.end() != null) {
      session.abort();
      disconnect();
      dialer.close();
      stopped.complete(null);
      wakeWaiters();
      notifyAll();
    }
  }

  private void wakeWaiters() {
    waiters.forEach(Signal::raise);
  }

  private void keepTime() {
    while (!stopped.isDone()) {
      try {
        tickAndSleep();
      } catch (InterruptedException _) {
        // Ignore the interrupt: renewals stop only when the client is closed.
      } catch (RuntimeException | Error e) {
        mayHaveDroppedFrame = true;
        pauseAfter(e);
      }
    }
  }

  private synchronized void tickAndSleep() throws InterruptedException {
    long now = clock.now();
    limits.enforce(now);
    for (Session each : sessions) {
      each.tick(now);
    }
    sessions.removeIf(each -> each != session && each.end() != null);
    lostSessions.check(now, usage);
    lostSessions.tick(now);
    if (link != null && mayHaveDroppedFrame && isWaiting()) {
      disconnect();
    } else if (link != null && now >= pingDue()) {
      link.send(Link.PING);
      silence.pinged(now);
    }
    watchLink(now);
    mayHaveDroppedFrame = false;
    backlog.retry(this);
    if (isClosed) {
      closeIfUnused(now);
    }
    wakeAt = Math.min(due(), now + SLEEP_MAX_MS);
    wait(Math.max(1, wakeAt - now));
  }

  private void keepConnected() {
    Link unserved = null;
    while (true) {
      try {
        if (unserved != null) {
          drop(unserved);
        }
        Link found = dialer.find();
        if (found == null) {
          return;
        }
        unserved = found;
        threads.execute(found::writeAll);
        if (adopt(found)) {
          threads.execute(() -> serve(found));
          unserved = null;
          LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(RECONNECT_MIN_MS));
        }
      } catch (InterruptedException | RuntimeException | Error e) {
        pauseAfter(e);
      }
    }
  }

  /** Receives frames until the link fails or is replaced. */
  private void serve(Link found) {
    try {
      try {
        LOG.log(DEBUG, "connected to the leader by way of {0}", found.address);
        while (true) {
          receive(found, found.read());
        }
      } catch (IOException e) {
        LOG.log(DEBUG, "disconnected from {0}: {1}", found.address, e);
      } finally {
        drop(found);
      }
    } catch (RuntimeException | Error e) {
      pauseAfter(e);
    }
  }

  private static void pauseAfter(Throwable error) {
    try {
      LockSupport.parkNanos(PAUSE_AFTER_ERROR_NS);
      LOG.log(
          WARNING,
          "a background thread of the lockd client hit an error and continues; locks are lost if"
              + " such errors outlast their lease",
          error);
    } catch (RuntimeException | Error _) {
      // Logging needs memory too.
    }
  }

  /** Moves to a new link. Returns false if the old one has answered first, or after the close. */
  private synchronized boolean adopt(Link found) {
    if (stopped.isDone() || linkState == LinkState.ANSWERING) {
      return false;
    }
    disconnect();
    long now = clock.now();
    silence = new Silence(now, found.roundTripMillis());
    dialer.use(found, settings.ttl());
    link = found;
    // A lost session's Expire goes before its successor's Open.
    lostSessions.connected(now);
    sessions.forEach(each -> each.connected(now));
    queries.values().forEach(query -> send(query.frame()));
    watchLink(now);
    reschedule();
    return true;
  }

  private synchronized void receive(Link from, Frame frame) throws IOException {
    if (from != link || frame instanceof Frame.Redirect) {
      throw new IOException("the client is moving to another connection, with its session");
    }
    long now = clock.now();
    silence.heard();
    if (frame instanceof Frame.Members members) {
      dialer.learn(members);
    } else if (frame instanceof Frame.Answer answer && queries.containsKey(answer.id())) {
      queries.get(answer.id()).answer().complete(answer);
    } else {
      lostSessions.receive(now, frame);
      for (Session each : sessions) {
        each.receive(now, frame);
      }
    }
    watchLink(now);
    reschedule();
  }

  /**
   * Runs a search beside a link that is silent or leaves a renewal unanswered. The link stays in
   * use, because an overloaded leader answers on it sooner than it completes a handshake.
   */
  private void watchLink(long now) {
    isConnected = link != null && now < silence.silentAt();
    boolean isAnswering = isConnected && now < session.suspectAt();
    LinkState state =
        isAnswering ? LinkState.ANSWERING : link == null ? LinkState.CLOSED : LinkState.SUSPECT;
    if (state != linkState) {
      linkState = state;
      lostSessions.setAnswering(now, isAnswering);
      dialer.setLinkState(state);
    }
  }

  private synchronized void drop(Link failed) {
    if (failed == link) {
      disconnect();
    } else {
      failed.close();
    }
  }

  private synchronized void disconnect() {
    if (link != null) {
      link.close();
      link = null;
      long now = clock.now();
      sessions.forEach(each -> each.disconnected(now));
      watchLink(now);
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
    try {
      if (isClosed || due() < wakeAt) {
        notifyAll();
      }
    } catch (Error _) {
      // The caller's action is complete, so the caller must get its result.
      notifyAll();
    }
  }

  private long due() {
    long due = Math.min(stopAt, Math.min(lostSessions.due(), limits.due()));
    if (link != null) {
      due = Math.min(due, pingDue());
      due = isConnected ? Math.min(due, silence.silentAt()) : due;
      due = linkState == LinkState.ANSWERING ? Math.min(due, session.suspectAt()) : due;
    }
    for (Session each : sessions) {
      due = Math.min(due, each.due());
    }
    return due;
  }

  private long pingDue() {
    return silence.pingDue(isWaiting());
  }

  private boolean isWaiting() {
    for (Session each : sessions) {
      if (each.hasPending()) {
        return true;
      }
    }
    return !queries.isEmpty();
  }

  private static LockdException closed() {
    return new LockdException(Code.CLOSED, "the client is closed: connect a new one");
  }
}
