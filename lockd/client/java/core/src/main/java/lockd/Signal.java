package lockd;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * Wakes one waiting thread. All waits of callers use this class, because a thread of a {@link
 * ForkJoinPool} that waits for a {@link CompletableFuture} runs other tasks meanwhile.
 */
final class Signal {
  private final Semaphore permits = new Semaphore(0);
  private boolean asksForSpareThread = true;

  /** Waits for a future that never fails, in spite of interrupts. */
  static <T> T join(CompletableFuture<T> future) {
    new Signal().raiseAt(future).permits.acquireUninterruptibly();
    return future.getNow(null);
  }

  Signal raiseAt(CompletableFuture<?> future) {
    future.thenRun(this::raise);
    return this;
  }

  void raise() {
    permits.release();
  }

  /** Waits at most {@code millis} for a signal that was raised since the last wait. */
  void await(long millis) throws InterruptedException {
    Sleep sleep = new Sleep(millis);
    if (asksForSpareThread) {
      // The lock's holder may need this thread's pool. A pool that is full or stopped has no spare
      // thread, and is not asked again.
      asksForSpareThread = false;
      try {
        ForkJoinPool.managedBlock(sleep);
        asksForSpareThread = true;
        return;
      } catch (RejectedExecutionException _) {
        // Block without a spare thread.
      }
    }
    sleep.block();
  }

  private final class Sleep implements ForkJoinPool.ManagedBlocker {
    private final long millis;

    Sleep(long millis) {
      this.millis = millis;
    }

    @Override
    public boolean block() throws InterruptedException {
      permits.tryAcquire(millis, TimeUnit.MILLISECONDS);
      return true;
    }

    @Override
    public boolean isReleasable() {
      return permits.tryAcquire();
    }
  }
}
