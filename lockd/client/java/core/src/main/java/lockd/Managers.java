package lockd;

import java.lang.reflect.Method;
import javax.sql.DataSource;

/**
 * Recognizes the data sources whose transactions a manager ends below the wrapper, where lockd
 * cannot see the commit. The client depends on none of them, so it calls public methods by name.
 */
final class Managers {
  private static final Class<?> SPRING =
      Jpa.find("org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy");
  private static final Class<?> SPRING_RESOURCES =
      Jpa.find("org.springframework.transaction.support.TransactionSynchronizationManager");
  private static final Class<?> AGROAL = Jpa.find("io.agroal.api.AgroalDataSource");

  /** The getters that lead from Agroal's data source to the thread's part in a JTA transaction. */
  private static final String[] TO_ENLISTMENT = {
    "getConfiguration",
    "connectionPoolConfiguration",
    "transactionIntegration",
    "getTransactionAware"
  };

  private Managers() {}

  /** Returns whether the pool's connections now take part in the thread's managed transaction. */
  static boolean manage(DataSource pool) {
    try {
      if (SPRING != null && SPRING.isInstance(pool)) {
        Object target = get(SPRING, pool, "getTargetDataSource");
        return (Boolean)
            SPRING_RESOURCES.getMethod("hasResource", Object.class).invoke(null, target);
      }
      return AGROAL != null && AGROAL.isInstance(pool) && get(AGROAL, pool, TO_ENLISTMENT) != null;
    } catch (ReflectiveOperationException _) {
      // Closing the connection still fails the manager's commit.
      return false;
    }
  }

  private static Object get(Class<?> type, Object owner, String... getters)
      throws ReflectiveOperationException {
    for (String name : getters) {
      Method getter = type.getMethod(name);
      owner = getter.invoke(owner);
      type = getter.getReturnType();
    }
    return owner;
  }
}
