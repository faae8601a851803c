package lockd;

import java.lang.reflect.Method;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.Calendar;
import java.util.Date;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.UUID;

/**
 * Records the parameters of a prepared statement, to set them on another. It omits values that can
 * be read only once or may change meanwhile, such as streams and a driver's own objects.
 */
final class Parameters {
  /** Bounds the cost of a copy that the statement may never need. */
  private static final int COPY_BYTES_MAX = 8192;

  private static final Set<Class<?>> IMMUTABLE =
      Set.of(
          String.class,
          Boolean.class,
          Character.class,
          Byte.class,
          Short.class,
          Integer.class,
          Long.class,
          Float.class,
          Double.class,
          BigDecimal.class,
          BigInteger.class,
          UUID.class);

  private record Setter(Method method, Object[] arguments) {}

  private final Map<Integer, Setter> setters = new HashMap<>();

  /** Notes a call that the statement has accepted. */
  void note(Method method, Object[] arguments) {
    if (method.getDeclaringClass() != PreparedStatement.class) {
      return;
    } else if (method.getName().equals("clearParameters")) {
      setters.clear();
    } else if (method.getName().startsWith("set")) {
      Object[] copies = copy(arguments);
      setters.compute(
          (Integer) arguments[0],
          (index, old) -> copies == null ? null : new Setter(method, copies));
    }
  }

  boolean areComplete(long placeholders) {
    return setters.size() == placeholders;
  }

  /** Sets the parameters on a statement in which {@code offset} others precede them. */
  void copyTo(PreparedStatement statement, int offset) throws SQLException {
    for (var entry : setters.entrySet()) {
      Object[] arguments = entry.getValue().arguments();
      arguments[0] = entry.getKey() + offset;
      JdbcProxy.call(statement, entry.getValue().method(), arguments);
    }
  }

  /** Returns null if one of the values cannot be copied. */
  private static Object[] copy(Object[] values) {
    Object[] copies = values.clone();
    for (int i = 0; i < values.length; i++) {
      if (values[i] instanceof Date date) {
        copies[i] = date.clone();
      } else if (values[i] instanceof Calendar calendar) {
        copies[i] = calendar.clone();
      } else if (values[i] instanceof byte[] bytes && bytes.length <= COPY_BYTES_MAX) {
        copies[i] = bytes.clone();
      } else if (!isImmutable(values[i])) {
        return null;
      }
    }
    return copies;
  }

  private static boolean isImmutable(Object value) {
    return value == null
        || value instanceof Enum<?>
        || IMMUTABLE.contains(value.getClass())
        || value.getClass().getPackageName().equals("java.time");
  }
}
