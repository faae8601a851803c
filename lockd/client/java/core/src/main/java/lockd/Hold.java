package lockd;

import static java.lang.System.Logger.Level.WARNING;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;
import lockd.LockLostException.Reason;
import lockd.Session.Loss;

/**
 * A granted acquisition. It is released once its guard is closed and nothing pins it, so a
 * transaction that outlasts the guard still commits under the lock. Its limit ends it in any case.
 * The engine's monitor guards the state.
 */
final class Hold {
  static final Loss RELEASED = new Loss(Reason.RELEASED, "its guard was closed");
  static final Loss BLOCK_FAILED =
      new Loss(Reason.RELEASED, "its block failed before this work started");

  /** The time for which an open transaction may defer a release before a warning is logged. */
  private static final long DEFERRAL_WARNING_S = 3;

  final Wants wants;
  final List<Grant> grants;
  final AtomicLong fencedTransactions = new AtomicLong();

  /** The time at which {@link #atMost} has passed, or {@link Session#NEVER}. */
  long limit;

  /** The limit in milliseconds that the latest acquisition has asked for. */
  private long atMost;

  private final Lockd client;
  private final Engine engine;
  private final Session session;
  private final LostSessions.Usage usage;
  private final Session.Call call;
  private final int ticketCount;
  private final boolean isKeptAtClose;
  private final boolean waitsForRelease;
  private final List<Pin> pins = new ArrayList<>();

  private final Chore release =
      new Chore() {
        @Override
        void perform() {
          engine.apply(Hold.this::releaseIfUnused);
        }
      };

  /** The outcome of the transactions that have ended under this acquisition. */
  private Outcome outcome = Outcome.ROLLED_BACK;

  /** For each thread in {@link Guard#call}, the outcome of the transactions of that call. */
  private final Map<ThreadLocks, Outcome> tasks = new HashMap<>();

  /** The {@link #tasks} that have started, and have sent no work to a fenced data source. */
  private final Set<ThreadLocks> unseenTasks = ConcurrentHashMap.newKeySet();

  private volatile boolean hasSeenWork;
  private volatile boolean hadTasks;
  private volatile boolean hasGuard = true;

  /** Whether the program has the tickets or a login, and so may write unseen. */
  private volatile boolean isExposed;

  /** The cell's answer to the release, or null before the release. */
  private CompletableFuture<Frame.Outcome> released;

  /** Whether the job is over, and only a pin without a thread keeps the locks. */
  private volatile boolean hasOutlivedJob;

  /** The timer of the warning about a deferred release, or null. */
  private Future<?> warning;

  Hold(
      LockRequest request,
      Session session,
      LostSessions.Usage usage,
      Session.Call call,
      List<Grant> grants) {
    this.client = request.client;
    this.engine = request.client.engine;
    this.session = session;
    this.usage = usage;
    this.call = call;
    this.wants = request.wants;
    this.isKeptAtClose = request.isKeptAtClose;
    this.waitsForRelease = request.waitsForRelease;
    this.grants = grants;
    this.ticketCount = (int) grants.stream().filter(grant -> !grant.shared()).count();
    this.atMost = request.atMost;
    this.limit = Math.min(Session.NEVER, call.grantedAt + atMost);
  }

  /** Returns the reason why the locks are no longer held, or null. Reads the clock first. */
  Loss loss() {
    return engine.apply(this::loss);
  }

  void check() {
    Loss loss = loss();
    if (loss != null) {
      throw lost(loss);
    }
  }

  /** Returns whether the client has learnt of a loss before the release. */
  boolean wasLost() {
    return call.loss.isDone();
  }

  /** Returns whether the guard was closed without a loss. May wait, as {@link #lossUpToRelease}. */
  boolean hasEndedNormally() {
    // Without a release and without pins, the guard is still being closed.
    return !hasGuard
        && engine.apply(now -> released != null || !pins.isEmpty())
        && lossUpToRelease() == null;
  }

  /**
   * Like {@link #loss}, except that the holder's own release does not count. Waits for the answer
   * to a release in flight, because that may be the first news of a loss.
   */
  Loss lossUpToRelease() {
    CompletableFuture<Frame.Outcome> sent =
        engine.apply(now -> {
          session.isAlive(now);
          return released;
        });
    Loss known = call.loss.getNow(null);
    return hasOutlivedJob ? null : known != null ? known : lossIn(answer(sent));
  }

  void expose() {
    isExposed = true;
  }

  /** Notes work that a fenced data source runs or refuses. No outcome is known without any. */
  void noteWork(ThreadLocks thread) {
    hasSeenWork = true;
    unseenTasks.remove(thread);
  }

  boolean hasSeenWork() {
    return hasSeenWork;
  }

  LockLostException lost(Loss loss) {
    return new LockLostException(this, loss, outcome(), false);
  }

  /** Returns the outcome of the calling thread's task, or else that of all transactions. */
  Outcome outcome() {
    ThreadLocks thread = client.threadLocks();
    return engine.apply(now -> {
      if (isExposed || !tasks.containsKey(thread)) {
        return totalOutcome();
      }
      boolean isInDoubt = pins.stream().anyMatch(it -> it.thread == thread && it.isCommitting);
      return isInDoubt || unseenTasks.contains(thread) ? Outcome.UNKNOWN : tasks.get(thread);
    });
  }

  /**
   * Runs work whose errors report only its own transactions. Inner tasks are part of it. If {@code
   * check} throws, the work has not started, and so counts as rolled back.
   */
  <T> T runTask(ThreadLocks thread, Runnable check, Callable<T> work) throws Exception {
    hadTasks = true;
    Outcome outer = engine.apply(now -> tasks.putIfAbsent(thread, Outcome.ROLLED_BACK));
    try {
      check.run();
      if (outer == null) {
        unseenTasks.add(thread);
      }
      return work.call();
    } finally {
      if (outer == null) {
        unseenTasks.remove(thread);
        engine.run(now -> tasks.remove(thread));
      }
    }
  }

  private LockLostException lostAtClose(Loss loss) {
    return new LockLostException(this, loss, totalOutcome(), hadTasks);
  }

  private Outcome totalOutcome() {
    return engine.apply(now ->
        isExposed || !hasSeenWork || pins.stream().anyMatch(pin -> pin.isCommitting)
            ? Outcome.UNKNOWN
            : outcome);
  }

  int countTickets() {
    return ticketCount;
  }

  long remainingMillis() {
    return engine.apply(
        now -> loss(now) == null ? Math.max(0, Math.min(session.deadline(), limit) - now) : 0);
  }

  void onLost(Consumer<LockLostException> listener) {
    Chore notify =
        new Chore() {
          @Override
          void perform() {
            engine.threads.execute(() -> listener.accept(lost(call.loss.getNow(null))));
          }
        };
    call.loss.thenRun(() -> notify.complete(engine));
  }

  /** Keeps the locks for a transaction of this thread, or for no thread if it is null. */
  Pin pin(ThreadLocks thread) {
    Pin pin = new Pin(thread);
    try {
      engine.run(now -> pins.add(pin));
      if (thread != null) {
        thread.pins.add(pin);
      }
      return pin;
    } catch (Error e) {
      pin.end();
      throw e;
    }
  }

  /** Allows a new guard, with its own limit, if only this thread's transactions keep the locks. */
  boolean reopen(ThreadLocks thread, long newAtMost) {
    return engine.apply(now -> {
      if (hasGuard || pins.isEmpty() || pins.stream().anyMatch(pin -> pin.thread != thread)) {
        return false;
      }
      check();
      engine.limits.remove(this);
      atMost = newAtMost;
      limit = Math.min(Session.NEVER, now + atMost);
      engine.limits.add(this);
      hasGuard = true;
      return true;
    });
  }

  /** Ends the guard's share, and by default waits for a release. Throws after a loss. */
  void closeGuard() {
    hasGuard = false;
    CompletableFuture<Frame.Outcome> sent;
    try {
      sent =
          engine.apply(now -> {
            // Another thread may have ended the last pin, and so released the locks.
            session.isAlive(now);
            Loss loss = call.loss.getNow(null);
            CompletableFuture<Frame.Outcome> own = releaseIfUnused(now);
            if (loss != null) {
              throw lostAtClose(loss);
            } else if (warning == null && isDeferred()) {
              warning =
                  Timers.schedule(
                      () -> engine.threads.execute(this::warnIfDeferred),
                      DEFERRAL_WARNING_S * 1000);
            }
            return own;
          });
    } catch (Error e) {
      engine.postpone(release);
      throw e;
    }
    Frame.Outcome answer = answer(sent);
    if (answer instanceof Frame.Refusal refusal) {
      String text = "cannot release lock " + wants + ": " + refusal.text();
      throw totalOutcome().attachTo(new LockdException(LockdException.Code.REFUSED, text));
    } else if (answer != Frame.Plain.DONE) {
      throw lostAtClose(lossIn(answer));
    }
  }

  /** Waits for the answer to a release, which comes with the end of the lease at the latest. */
  private Frame.Outcome answer(CompletableFuture<Frame.Outcome> sent) {
    return sent == null || !waitsForRelease ? Frame.Plain.DONE : Signal.join(sent);
  }

  private Loss lossIn(Frame.Outcome answer) {
    if (answer == Frame.Plain.DONE) {
      return null;
    } else if (answer == Frame.Plain.SESSION_ENDED) {
      return engine.apply(now -> session.end());
    }
    return answer instanceof Frame.Refusal
        ? BLOCK_FAILED
        : new Loss(Reason.BROKEN, "an operator broke it (`lockd break`)");
  }

  private boolean isDeferred() {
    return !hasGuard && released == null && !wasLost() && hasTransaction();
  }

  private boolean hasTransaction() {
    return pins.stream().anyMatch(pin -> pin.thread != null);
  }

  private void warnIfDeferred() {
    if (engine.apply(now -> isDeferred())) {
      Engine.LOG.log(
          WARNING,
          "lock "
              + wants
              + " is still held "
              + DEFERRAL_WARNING_S
              + " s after its release, because a transaction that ran under it is still open:"
              + " commit, roll back or close that transaction. A read after a commit begins a new"
              + " one.");
    }
  }

  /** Ends the share of a guard that could not be created. */
  void dropGuard() {
    hasGuard = false;
    release.complete(engine);
  }

  /** Releases the locks now, in spite of the guard and of pins. Returns the confirmation. */
  CompletableFuture<Frame.Outcome> abandon(Loss loss) {
    return engine.apply(now -> {
      if (released != null) {
        return CompletableFuture.completedFuture(Frame.Plain.DONE);
      }
      call.loss.complete(loss);
      return release(now);
    });
  }

  /** Takes the locks from a holder that has passed its limit. A lost session is left to its TTL. */
  void endAtLimit(long now) {
    if (!session.isAlive(now)) {
      return;
    }
    boolean wasHeld = !wasLost();
    String text = "it was held longer than atMost (" + atMost + " ms) allows";
    abandon(new Loss(Reason.HELD_TOO_LONG, text));
    if (wasHeld) {
      // Warn here, because a holder that exceeds its limit is probably stuck, and will not report
      // the loss itself.
      engine.threads.execute(() -> Engine.LOG.log(WARNING, "lock " + wants + " is lost: " + text));
    }
  }

  /** Returns whether a job still works under a lock that closing the client must not release. */
  boolean outlivesClient() {
    return isKeptAtClose && !call.loss.isDone() && (hasGuard || hasTransaction());
  }

  private Loss loss(long now) {
    session.isAlive(now);
    return call.loss.getNow(released == null ? null : RELEASED);
  }

  private CompletableFuture<Frame.Outcome> releaseIfUnused(long now) {
    // An open transaction does not keep a lost lock: it cannot commit, and a broken lock passes to
    // the next holder only when it is released.
    boolean isUsed = hasGuard || !pins.isEmpty() && !call.loss.isDone();
    hasOutlivedJob |= isUsed && !hasGuard && !hasTransaction();
    leaveSessionIfUnused(now);
    return isUsed || released != null ? null : release(now);
  }

  private CompletableFuture<Frame.Outcome> release(long now) {
    released = session.release(now, call).outcome;
    engine.holds.remove(this);
    engine.limits.remove(this);
    if (warning != null) {
      warning.cancel(false);
    }
    leaveSessionIfUnused(now);
    return released;
  }

  /** Lets a lost session be expired. Unlike the release of a lost lock, this waits for pins. */
  private void leaveSessionIfUnused(long now) {
    if (released != null && pins.isEmpty()) {
      usage.users.remove(this);
      engine.lostSessions.check(now, usage);
    }
  }

  /** Keeps the locks held until {@link #end}, and records the outcome of a transaction. */
  final class Pin extends Chore {
    private final ThreadLocks thread;
    private boolean isCommitting;

    private Pin(ThreadLocks thread) {
      this.thread = thread;
    }

    Hold hold() {
      return Hold.this;
    }

    /** Checks the locks. Until {@link #record}, a loss then has an unknown outcome. */
    void beginCommit() {
      engine.run(now -> {
        check();
        isCommitting = true;
      });
    }

    /** Notes a possible commit. Until {@link #record}, a loss has an unknown outcome. */
    void doubt() {
      engine.run(now -> isCommitting = true);
    }

    void record(Outcome ended) {
      engine.run(now -> {
        outcome = outcome.and(ended);
        tasks.computeIfPresent(thread, (key, earlier) -> earlier.and(ended));
        isCommitting = false;
      });
    }

    void end() {
      complete(engine);
    }

    @Override
    void perform() {
      if (thread != null) {
        thread.pins.remove(this);
      }
      engine.run(now -> {
        if (isCommitting) {
          record(Outcome.UNKNOWN);
        }
        pins.remove(this);
        releaseIfUnused(now);
      });
    }
  }
}
