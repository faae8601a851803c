package lockd.shedlock;

import java.lang.StackWalker.StackFrame;
import java.lang.invoke.MethodType;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;
import lockd.Guard;
import lockd.TimedLock;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;

/**
 * A heuristic, kept for programs of 0.3.0 that hand a lock to a worker, or leave it to expire,
 * without {@link Guard#detach}. It guesses from the stack that the thread has turned to other work.
 * In doubt the thread keeps its ticket, and a task of ShedLock's executor always does.
 */
final class Caller {
  private static final StackWalker WALKER =
      StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);

  /** The thread's earlier calls that have got a lock. */
  private static final ThreadLocal<List<Caller>> EARLIER = ThreadLocal.withInitial(ArrayList::new);

  private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

  /** A job of 0.2.0 had at most this many tickets, so more locks were left to expire. */
  private static final int JOB_LOCKS_MAX = 16;

  /** A method, and the position in its bytecode. */
  private record Place(Class<?> type, String name, MethodType signature, int position) {
    Place(StackFrame frame) {
      this(
          frame.getDeclaringClass(),
          frame.getMethodName(),
          frame.getMethodType(),
          frame.getByteCodeIndex());
    }

    /** Recognises a provider or its decorator by the signature, which a lambda has too. */
    boolean isProvider() {
      return signature.returnType() == Optional.class
          && signature.lastParameterType() == LockConfiguration.class;
    }

    boolean isInMethodOf(Place other) {
      return type == other.type && name.equals(other.name) && signature.equals(other.signature);
    }
  }

  private final String name;

  /** The calls that have led to the outermost provider, the thread's first call first. */
  private final List<Place> places = stack().stream().takeWhile(it -> !it.isProvider()).toList();

  private TimedLock lock;
  private boolean isSuperseded;
  private boolean isHelper;

  private Caller(String name) {
    this.name = name;
  }

  /** Finds the caller that asks for a lock. A new run also shows that an earlier one is over. */
  static Caller find(String name) {
    Caller next = new Caller(name);
    for (Caller earlier : EARLIER.get()) {
      boolean isRepeated = earlier.name.equals(name);
      boolean isSamePlace = earlier.places.equals(next.places);
      earlier.isSuperseded =
          earlier.lock.guard().isHeld()
              ? isRepeated && isSamePlace
              : isRepeated || isSamePlace || next.isExecutor();
    }
    EARLIER.get().removeIf(earlier -> earlier.isSuperseded);
    return next;
  }

  /** Takes the lock's ticket from this thread once the thread has turned to other work. */
  void watch(TimedLock lock) {
    if (!isExecutor()) {
      this.lock = lock;
      EARLIER.get().add(this);
      lock.bindWhile(this::keepsTicket);
    }
  }

  private boolean isExecutor() {
    return !places.isEmpty()
        && LockingTaskExecutor.class.isAssignableFrom(places.get(places.size() - 1).type());
  }

  private boolean keepsTicket() {
    boolean hasLeft = isSuperseded || hasReturned();
    if (hasLeft && !HAS_WARNED.getAndSet(true)) {
      String text =
          "the method that took lock {0} has returned, so its thread continues without the ticket."
              + " This guess is deprecated: use fence(pool).strict(), and"
              + " LockdLockProvider.guard(lock).detach() for a hand-over";
      System.getLogger("lockd").log(System.Logger.Level.WARNING, text, name);
    }
    return !hasLeft;
  }

  private boolean hasReturned() {
    List<Place> now = stack();
    for (int i = 0; i < Math.min(places.size(), now.size()); i++) {
      Place then = places.get(i);
      Place current = now.get(i);
      if (!current.isInMethodOf(then)) {
        // One call has led to another method, as when a pool runs its next task.
        return true;
      } else if (current.position() != then.position()) {
        // Code before the call that took the lock belongs to the next run. A method with a result
        // may have passed on the lock, or the news that it is held.
        boolean isVoid =
            places.stream().skip(i + 1).anyMatch(it -> it.signature().returnType() == void.class);
        return current.position() < then.position()
            ? isVoid || !lock.guard().isHeld()
            : isVoid && !mayBeHelper();
      }
    }
    return false;
  }

  /**
   * A void method that has run no statement under its lock may have taken it for its caller. It may
   * also have left the lock to expire, which must not fail the thread's later work.
   */
  private boolean mayBeHelper() {
    isHelper |= lock.guard().fencedTransactions() == 0;
    return isHelper
        && !lock.hasExpired()
        && EARLIER.get().stream().filter(it -> it.lock.guard().isHeld()).count() <= JOB_LOCKS_MAX;
  }

  private static List<Place> stack() {
    List<Place> stack = new ArrayList<>();
    WALKER.forEach(frame -> stack.add(new Place(frame)));
    Collections.reverse(stack);
    return stack;
  }
}
