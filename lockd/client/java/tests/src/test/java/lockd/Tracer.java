package lockd;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/** Records the SQL texts that pass a data source, and can imitate an old gateway or driver. */
final class Tracer {
  final List<String> texts = new CopyOnWriteArrayList<>();
  volatile boolean hasOldGateway;
  volatile boolean hasOldDriver;

  <T> T wrap(Class<T> type, Object target) {
    InvocationHandler handler =
        (proxy, method, arguments) -> {
          if (hasOldDriver && method.getName().equals("getDriverMajorVersion")) {
            return 1;
          } else if (arguments != null && arguments[0] instanceof String sql) {
            texts.add(sql);
            arguments[0] = hasOldGateway ? sql.replace("scope", "unknown") : sql;
          }
          try {
            Object result = method.invoke(target, arguments);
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
