package lockd;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.List;
import java.util.Map;

/**
 * Keeps a lock until the JPA transaction in which its guard is closed has ended. JPA sends changes
 * at the commit, so no statement shows that the transaction has worked under the lock.
 *
 * <p>Spring knows its transaction even before that has a connection. Without Spring, the
 * transaction is the one on a connection that a JPA provider has borrowed. The client depends on
 * neither, so it finds both by name.
 */
final class Jpa {
  private static final List<String> PROVIDERS =
      List.of("org.hibernate.", "org.eclipse.persistence.", "org.apache.openjpa.");

  /** Leaves room for the data sources that stand between a provider and the fenced one. */
  private static final int BORROWER_FRAMES_MAX = 16;

  private static final Class<?> MANAGER = spring("TransactionSynchronizationManager");
  private static final Class<?> SYNCHRONIZATION = spring("TransactionSynchronization");

  private Jpa() {}

  /** Returns whether a JPA provider is borrowing the connection. */
  static boolean isBorrower() {
    return StackWalker.getInstance()
        .walk(
            stack ->
                stack
                    .limit(BORROWER_FRAMES_MAX)
                    .map(StackWalker.StackFrame::getClassName)
                    .anyMatch(name -> PROVIDERS.stream().anyMatch(name::startsWith)));
  }

  /** Keeps the locks for the calling thread's JPA transaction, if it has one. */
  static void keep(Hold hold, ThreadLocks thread) {
    if (hold.countTickets() == 0 || thread.unflushed.contains(hold)) {
      return;
    }
    if (isInSpringTransaction()) {
      Keeper keeper = new Keeper(hold.pin(thread), thread);
      try {
        Class<?>[] types = {SYNCHRONIZATION};
        Object proxy = Proxy.newProxyInstance(SYNCHRONIZATION.getClassLoader(), types, keeper);
        MANAGER.getMethod("registerSynchronization", types).invoke(null, proxy);
        thread.unflushed.add(hold);
      } catch (ReflectiveOperationException | Error e) {
        keeper.pin.end();
        throw new IllegalStateException("cannot keep lock " + hold.wants + " until the commit", e);
      }
    } else {
      thread.jpaConnections.stream()
          .reduce((outer, inner) -> inner)
          .ifPresent(connection -> connection.keep(hold, thread));
    }
  }

  private static boolean isInSpringTransaction() {
    return MANAGER != null
        && (Boolean) ask("isActualTransactionActive")
        && (Boolean) ask("isSynchronizationActive")
        && ((Map<?, ?>) ask("getResourceMap"))
            .values().stream()
                .anyMatch(it -> it.getClass().getName().startsWith("org.springframework.orm."));
  }

  private static Object ask(String method) {
    try {
      return MANAGER.getMethod(method).invoke(null);
    } catch (ReflectiveOperationException e) {
      throw new IllegalStateException(
          "lockd cannot ask this version of Spring for its transaction ("
              + method
              + "): use a version that the manual names in docs/java.md",
          e);
    }
  }

  private static Class<?> spring(String name) {
    try {
      return Class.forName("org.springframework.transaction.support." + name);
    } catch (ClassNotFoundException e) {
      return null;
    }
  }

  /** Implements Spring's {@code TransactionSynchronization}. */
  private record Keeper(Hold.Pin pin, ThreadLocks thread) implements InvocationHandler {
    @Override
    public Object invoke(Object self, Method method, Object[] arguments) {
      switch (method.getName()) {
        case "suspend" -> thread.unflushed.remove(pin.hold());
        case "resume" -> thread.unflushed.add(pin.hold());
        case "afterCommit", "afterCompletion" -> {
          thread.unflushed.remove(pin.hold());
          pin.end();
        }
        default -> {}
      }
      return switch (method.getName()) {
        // Run first, so that the application's own callbacks find the lock released.
        case "getOrder" -> Integer.MIN_VALUE;
        case "equals" -> self == arguments[0];
        case "hashCode" -> System.identityHashCode(self);
        case "toString" -> "lock " + pin.hold().wants;
        default -> null;
      };
    }
  }
}
