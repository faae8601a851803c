package lockd;

import java.util.concurrent.ForkJoinWorkerThread;

/**
 * A heuristic, kept for programs of 0.3.0. While a holder on a fork-join pool waits for a {@code
 * CompletableFuture}, the JDK runs other tasks on its thread, and only the stack shows it. If a JDK
 * renames the method, the holder keeps its ticket, and those tasks are fenced with it.
 */
final class ForkJoinGuests {
  private ForkJoinGuests() {}

  /** Returns the number of waiting tasks below the one that runs on this thread. */
  static long depth() {
    return Thread.currentThread() instanceof ForkJoinWorkerThread
        ? StackWalker.getInstance().walk(stack -> stack.filter(ForkJoinGuests::runsGuest).count())
        : 0;
  }

  private static boolean runsGuest(StackWalker.StackFrame frame) {
    return frame.getClassName().startsWith("java.util.concurrent.ForkJoinPool")
        && frame.getMethodName().equals("helpAsyncBlocker");
  }
}
