package lockd;

import java.util.List;

/**
 * A heuristic for programs that use JPA without Spring, and close a guard before they flush. That
 * flush would run unfenced. JPA has no public way to find a thread's entity manager, so the stack
 * has to show that a connection belongs to one. A wrong yes only keeps a lock until that
 * transaction ends.
 */
final class JpaBorrower {
  private static final List<String> PROVIDERS =
      List.of("org.hibernate.", "org.eclipse.persistence.", "org.apache.openjpa.");

  /** Leaves room for the data sources that stand between a provider and the fenced one. */
  private static final int FRAMES_MAX = 32;

  private JpaBorrower() {}

  static boolean isOnStack() {
    return StackWalker.getInstance()
        .walk(stack -> stack.limit(FRAMES_MAX).anyMatch(JpaBorrower::isProvider));
  }

  private static boolean isProvider(StackWalker.StackFrame frame) {
    return PROVIDERS.stream().anyMatch(frame.getClassName()::startsWith);
  }
}
