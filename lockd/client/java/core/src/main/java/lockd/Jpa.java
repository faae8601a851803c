package lockd;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.List;
import java.util.Map;

/**
 * Keeps a lock until the JPA transaction in which its guard is closed has ended, if that has
 * unflushed changes. JPA sends them at the commit, so no statement shows the work under the lock.
 *
 * <p>The client depends on neither Spring nor Hibernate, so it calls their public methods by name.
 * Without Spring, {@link JpaBorrower} finds the transaction.
 */
final class Jpa {
  private static final Class<?> MANAGER =
      find("org.springframework.transaction.support.TransactionSynchronizationManager");
  private static final Class<?> SYNCHRONIZATION =
      find("org.springframework.transaction.support.TransactionSynchronization");
  private static final Class<?> HOLDER = find("org.springframework.orm.jpa.EntityManagerHolder");
  private static final Class<?> SESSION = find("org.hibernate.Session");

  private Jpa() {}

  /** Keeps the locks for the calling thread's JPA transaction, if it has one. */
  static void keep(Hold hold, ThreadLocks thread) {
    if (hold.countTickets() == 0 || thread.unflushed.contains(hold)) {
      return;
    }
    List<?> holders = entityManagerHolders();
    // Hibernate before version 7 may insert cascaded entities while it looks for changes.
    thread.unflushed.add(hold);
    boolean hasChanges;
    try {
      hasChanges = holders.stream().anyMatch(Jpa::mayHaveChanges);
    } finally {
      thread.unflushed.remove(hold);
    }
    if (hasChanges) {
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
    } else if (holders.isEmpty()) {
      thread.jpaConnections.stream()
          .reduce((outer, inner) -> inner)
          .ifPresent(connection -> connection.keep(hold, thread));
    }
  }

  /**
   * Refuses an acquisition outside a transaction while the thread's persistence context has
   * entities, which would hide the previous holder's writes. Clearing it would drop later changes.
   */
  static void requireNoEntities(Wants wants) {
    if (HOLDER != null
        && !(Boolean) ask("isActualTransactionActive")
        && boundHolders().stream().anyMatch(Jpa::hasEntities)) {
      throw new IllegalStateException(
          "cannot acquire lock "
              + wants
              + ": this thread's EntityManager already has entities, which may lack the previous"
              + " holder's changes. Set spring.jpa.open-in-view=false, or take the lock before the"
              + " first query");
    }
  }

  private static boolean hasEntities(Object holder) {
    try {
      Object session = sessionOf(holder);
      if (SESSION == null || !SESSION.isInstance(session)) {
        return false;
      }
      Method getter = SESSION.getMethod("getStatistics");
      return (Integer)
              getter.getReturnType().getMethod("getEntityCount").invoke(getter.invoke(session))
          > 0;
    } catch (ReflectiveOperationException _) {
      // A closed session has no entities.
      return false;
    }
  }

  private static Object sessionOf(Object holder) throws ReflectiveOperationException {
    Method getter = HOLDER.getMethod("getEntityManager");
    return getter.getReturnType().getMethod("getDelegate").invoke(getter.invoke(holder));
  }

  /** Returns the persistence contexts of Spring's current transaction. */
  private static List<?> entityManagerHolders() {
    boolean isInTransaction =
        HOLDER != null
            && (Boolean) ask("isActualTransactionActive")
            && (Boolean) ask("isSynchronizationActive");
    return isInTransaction ? boundHolders() : List.of();
  }

  private static List<?> boundHolders() {
    return ((Map<?, ?>) ask("getResourceMap"))
        .values().stream().filter(HOLDER::isInstance).toList();
  }

  /** Asks Hibernate for unflushed changes. JPA has no such method, so other providers get true. */
  private static boolean mayHaveChanges(Object holder) {
    try {
      Object session = sessionOf(holder);
      return SESSION == null
          || !SESSION.isInstance(session)
          || (Boolean) SESSION.getMethod("isDirty").invoke(session);
    } catch (ReflectiveOperationException _) {
      // The flush reports an invalid entity, unless the application completes the entity first.
      return true;
    }
  }

  private static Object ask(String method) {
    try {
      return MANAGER.getMethod(method).invoke(null);
    } catch (ReflectiveOperationException e) {
      throw new IllegalStateException(
          "lockd cannot ask this version of Spring for its transaction ("
              + method
              + "): use a version that the manual names in docs/clients/java.md",
          e);
    }
  }

  static Class<?> find(String name) {
    try {
      return Class.forName(name);
    } catch (ClassNotFoundException | NoClassDefFoundError _) {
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
