package lockd;

import java.util.concurrent.Executor;
import java.util.concurrent.locks.LockSupport;
import java.util.function.LongFunction;

/**
 * An action under the engine's monitor that a platform thread runs for a virtual one. Unlike a
 * future, it allocates nothing to wait or to finish, so a full heap cannot lose its result.
 */
final class Errand<T> implements Runnable {
  private final Thread caller = Thread.currentThread();
  private final Engine engine;
  private final ThreadLocks context;
  private final LongFunction<T> action;

  private T result;
  private Throwable failure;
  private volatile boolean isDone;

  Errand(Engine engine, LongFunction<T> action) {
    this.engine = engine;
    this.context = engine.threadLocks.get();
    this.action = action;
  }

  /** Waits in spite of interrupts, and then restores the thread's interrupt status. */
  T runOn(Executor executor) {
    executor.execute(this);
    boolean wasInterrupted = false;
    while (!isDone) {
      LockSupport.park(this);
      wasInterrupted |= Thread.interrupted();
    }
    if (wasInterrupted) {
      caller.interrupt();
    }
    if (failure instanceof Error error) {
      throw error;
    } else if (failure != null) {
      // The caller's stack shows the place of the failed call.
      throw (RuntimeException) failure.fillInStackTrace();
    }
    return result;
  }

  @Override
  public void run() {
    try {
      engine.threadLocks.set(context);
      result = engine.apply(action);
    } catch (RuntimeException | Error e) {
      failure = e;
    } finally {
      isDone = true;
      LockSupport.unpark(caller);
    }
  }
}
