package lockd;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/** Records the SQL texts that pass a data source, and imitates old software or a failure. */
final class Tracer {
  final List<String> texts = new CopyOnWriteArrayList<>();
  volatile boolean hasOldGateway;
  volatile boolean hasOldDriver;

  /** Replaces the text of the driver's version, unless it is null. */
  volatile String driverVersion;

  /** An error from outside the driver, such as a full heap. */
  static final class Interruption extends Error {
    private static final long serialVersionUID = 1;
  }

  /** The number of starts and ends of calls that pass before the {@link Interruption}. */
  private int countdown = -1;

  /** Sends a statement, and returns whether it got as far as the interruption. */
  boolean interrupt(int point, Connection db, String sql) throws SQLException {
    try (Statement statement = db.createStatement()) {
      countdown = point;
      try {
        statement.execute(sql);
        return false;
      } catch (Interruption _) {
        return true;
      } finally {
        countdown = -1;
      }
    }
  }

  private void pass() {
    if (countdown >= 0 && countdown-- == 0) {
      throw new Interruption();
    }
  }

  <T> T wrap(Class<T> type, Object target) {
    InvocationHandler handler =
        (proxy, method, arguments) -> {
          if (hasOldDriver && method.getName().equals("getDriverMajorVersion")) {
            return 1;
          } else if (driverVersion != null && method.getName().equals("getDriverVersion")) {
            return driverVersion;
          } else if (arguments != null && arguments[0] instanceof String sql) {
            texts.add(sql);
            arguments[0] = hasOldGateway && sql.contains("scope") ? "SELECT 'observe'" : sql;
          }
          try {
            pass();
            Object result = method.invoke(target, arguments);
            pass();
            Class<?> kind = method.getReturnType();
            return List.of(Connection.class, Statement.class, DatabaseMetaData.class).contains(kind)
                ? wrap(kind, result)
                : result;
          } catch (InvocationTargetException e) {
            throw e.getCause();
          }
        };
    return type.cast(
        Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, handler));
  }
}
