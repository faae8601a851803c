package lockd.shedlock;

import java.lang.StackWalker.StackFrame;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * The method that has asked for a lock. ShedLock's interface does not say when a thread hands a
 * lock over, so the stack has to show whether the thread still runs that method.
 */
final class Caller {
  private static final StackWalker WALKER =
      StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);

  /** A method, and the position in its bytecode. */
  private record Place(Class<?> type, String method, int position) {
    Place(StackFrame frame) {
      this(
          frame.getDeclaringClass(),
          frame.getMethodName() + frame.getDescriptor(),
          frame.getByteCodeIndex());
    }
  }

  /** The latest call from each stack of a thread. An earlier one belongs to an earlier request. */
  private static final ThreadLocal<Map<List<Place>, Caller>> LATEST =
      ThreadLocal.withInitial(HashMap::new);

  /** The stack, from the caller down. */
  private final List<Place> places;

  private Caller(List<Place> places) {
    this.places = places;
  }

  /** Finds the first method on the stack that does not just pass the lock on to its own caller. */
  static Caller find() {
    Caller caller =
        new Caller(
            WALKER.walk(stack -> stack.dropWhile(Caller::passesLockOn).map(Place::new).toList()));
    if (!caller.isExecutor()) {
      LATEST.get().put(caller.places, caller);
    }
    return caller;
  }

  /** Returns whether the caller is ShedLock's executor, which always unlocks on its own thread. */
  boolean isExecutor() {
    return !places.isEmpty() && LockingTaskExecutor.class.isAssignableFrom(places.get(0).type());
  }

  /** Returns whether this thread is in the same method, by the same calls, and past the lock. */
  boolean isRunning() {
    List<Place> now = WALKER.walk(stack -> stack.map(Place::new).toList());
    int at = now.size() - places.size();
    if (places.isEmpty() || at < 0 || LATEST.get().get(places) != this) {
      return false;
    }
    Place caller = places.get(0);
    Place current = now.get(at);
    return current.type() == caller.type()
        && current.method().equals(caller.method())
        && current.position() > caller.position()
        && now.subList(at + 1, now.size()).equals(places.subList(1, places.size()));
  }

  private static boolean passesLockOn(StackFrame frame) {
    Class<?> result = frame.getMethodType().returnType();
    Class<?> type = frame.getDeclaringClass();
    return type == Caller.class
        || result == Optional.class
        || SimpleLock.class.isAssignableFrom(result)
        || AutoCloseable.class.isAssignableFrom(result)
        || type.getName().startsWith("org.springframework.aop.");
  }
}
