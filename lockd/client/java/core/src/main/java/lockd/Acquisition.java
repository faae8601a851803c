package lockd;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import lockd.Frame.Outcome;
import lockd.Frame.Plain;
import lockd.LockdException.Code;

/** One thread's wait for a lock. If the session ends meanwhile, the wait continues in a new one. */
final class Acquisition {
  private final LockRequest request;
  private final Wants wants;
  private final Engine engine;
  private final ThreadLocks thread;
  private final String action;
  private final boolean hasLimit;
  private final long waitUntil;

  /** The time by which the cell must have granted or queued the request. */
  private long answerBy;

  private boolean isInterruptible;
  private boolean wasInterrupted;

  /** Prepares a wait of so many milliseconds, or of {@link Session#NEVER}. */
  Acquisition(LockRequest request, long wait) {
    this.request = request;
    this.wants = request.wants;
    this.engine = request.client.engine;
    this.thread = request.client.threadLocks();
    this.action = "acquire lock " + wants;
    long now = engine.now();
    this.hasLimit = wait != Session.NEVER;
    this.waitUntil = now + wait;
    this.answerBy = now + engine.timeout;
  }

  /** Waits in spite of interrupts, and then restores the thread's interrupt status. */
  Optional<Guard> run() {
    try {
      return acquire();
    } catch (LockdException e) {
      throw thread.outcome().precede(e);
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  Optional<Guard> runInterruptibly() throws InterruptedException {
    isInterruptible = true;
    Optional<Guard> guard = Thread.currentThread().isInterrupted() ? Optional.empty() : run();
    if (guard.isEmpty() && Thread.interrupted()) {
      throw new InterruptedException("interrupted while waiting for lock " + wants);
    }
    return guard;
  }

  private Optional<Guard> acquire() {
    Jpa.requireNoEntities(wants);
    // Guards that have left this thread must not count as its own in the search for deadlocks.
    thread.active();
    // This thread's open transaction may still hold the lock after the lock's guard was closed.
    for (Hold.Pin pin : thread.pins) {
      if (pin.hold().wants.equals(wants) && pin.hold().reopen(thread, request.atMost)) {
        return guard(pin.hold());
      }
    }
    while (true) {
      Attempt attempt = new Attempt();
      Outcome outcome = attempt.run();
      if (attempt.hold != null) {
        return guard(attempt.hold);
      } else if (outcome instanceof Frame.Refusal refusal) {
        return refused(refusal);
      } else if (outcome == Plain.NOT_AVAILABLE || outcome == Plain.TIMED_OUT) {
        return Optional.empty();
      }
      // At this point the session has ended, or the lock was broken before its grant arrived.
      engine.checkNotClosed();
      engine.checkOpened(attempt.session);
      long now = engine.now();
      if (attempt.call.isQueued()) {
        answerBy = now + engine.timeout;
      }
      engine.patience(now, answerBy, action);
    }
  }

  private Optional<Guard> guard(Hold hold) {
    Guard guard = null;
    try {
      guard = new Guard(request.client, hold, thread);
      return Optional.of(guard);
    } catch (Error e) {
      hold.dropGuard();
      thread.guards.remove(guard);
      throw e;
    }
  }

  private Encoder encode(long now) {
    Encoder out = wants.encode(hasLimit ? Math.max(0, waitUntil - now) : Session.NEVER);
    out.bool(true); // with tickets
    out.bool(true).string(thread.owner()).number(1); // an owner that may not reenter
    return out.bool(false).number(request.delay).bytes(request.metadata); // without barging
  }

  private Optional<Guard> refused(Frame.Refusal refusal) {
    String text = "cannot " + action + ": ";
    if (!refusal.isDeadlock()) {
      throw new LockdException(Code.REFUSED, text + refusal.text());
    } else if (hasLimit) {
      return Optional.empty();
    } else if (refusal.tag() == Frame.Refusal.HELD_ALREADY) {
      text += "this thread holds it already, by a guard or an open transaction. Use asLock() to";
      throw new LockdException(
          Code.DEADLOCK, text + " reenter, or detach() a guard that you hand over");
    }
    throw new LockdException(Code.DEADLOCK, text + refusal.text());
  }

  private List<Grant> grants(Frame.Granted granted) {
    int expected = wants.kind() == Wants.Kind.ALL ? wants.each().size() : 1;
    List<Grant> grants = new ArrayList<>();
    for (Frame.Slot slot : granted.slots()) {
      int index = wants.kind() == Wants.Kind.ONE ? 0 : slot.want();
      if (index < wants.each().size() && grants.size() < granted.tickets().size()) {
        Wants.Want want = wants.each().get(index);
        String ticket = granted.tickets().get(grants.size());
        boolean isShared = want.mode() == Wants.Mode.SHARED;
        grants.add(new Grant(want.name(), isShared, slot.token(), slot.number(), ticket));
      }
    }
    if (grants.size() != expected) {
      String text = "internal error: wrong grant for lock " + wants;
      throw new LockdException(Code.REFUSED, text + "; report this as a bug in lockd");
    }
    return List.copyOf(grants);
  }

  /** The request in one session. Its chore withdraws the request unless a hold has resulted. */
  private final class Attempt extends Chore {
    private final Signal signal = new Signal();
    private Session session;
    private LostSessions.Usage usage;
    private Session.Call call;
    private Hold hold;
    private Outcome outcome;

    /** Returns the final outcome. If this throws, the lock is neither held nor waited for. */
    Outcome run() {
      try {
        return await();
      } catch (Error e) {
        if (hold != null) {
          hold.dropGuard();
        }
        throw e;
      } finally {
        if (hold == null && call != null) {
          complete(engine);
        }
      }
    }

    /** Waits for the final outcome. The thread wakes only for an event or a deadline. */
    private Outcome await() {
      try {
        engine.waiters.add(signal);
        for (long sleep = engine.apply(this::submit); outcome == null; ) {
          try {
            signal.await(sleep);
          } catch (InterruptedException _) {
            wasInterrupted = true;
          }
          sleep = engine.apply(this::poll);
        }
        return outcome;
      } finally {
        engine.waiters.remove(signal);
      }
    }

    @Override
    void perform() {
      engine.run(now -> session.withdraw(now, call));
    }

    private long submit(long now) {
      session = engine.session(now);
      usage = engine.usage();
      call = Session.Call.acquisition(encode(now));
      signal.raiseAt(call.outcome);
      if (hasLimit) {
        signal.raiseAt(call.queued);
      }
      session.submit(now, call);
      return poll(now);
    }

    /** Sets the outcome if the wait is over. Otherwise returns how long the thread may sleep. */
    private long poll(long now) {
      engine.checkNotClosed();
      outcome = call.outcome.getNow(null);
      if (outcome instanceof Frame.Granted && !session.isAlive(now)) {
        // The process was frozen between the grant's arrival and this thread's turn.
        outcome = Plain.SESSION_ENDED;
      } else if (outcome instanceof Frame.Granted granted) {
        Hold created = new Hold(request, session, usage, call, grants(granted));
        engine.holds.add(created);
        hold = created;
        usage.users.add(created);
        engine.limits.add(created);
      } else if (outcome == null) {
        // A new leader restarts the timeout of a queued acquisition, so the client tracks the
        // timeout too.
        if (isInterruptible && wasInterrupted || call.isQueued() && now >= waitUntil) {
          outcome = Plain.TIMED_OUT;
        } else {
          return call.isQueued() ? waitUntil - now : engine.patience(now, answerBy, action);
        }
      }
      return 0;
    }
  }
}
