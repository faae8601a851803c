package lockd;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Collections;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * Remembers the physical connections of pgjdbc on which {@link Piggyback} may send a write before
 * its tickets are answered. The driver is no dependency, so its interfaces are used by reflection.
 */
final class Pgjdbc {
  private static final Method GET_THRESHOLD = find("PGConnection", "getPrepareThreshold");
  private static final Method GET_AUTOSAVE = find("PGConnection", "getAutosave");
  private static final Method SET_THRESHOLD = find("PGStatement", "setPrepareThreshold", int.class);

  private static final Set<Object> AT_GATEWAY =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  private Pgjdbc() {}

  /** Notes that a gateway has accepted tickets on this connection. */
  static void noteGateway(Connection connection) throws SQLException {
    Object physical = physical(connection);
    if (physical != null) {
      AT_GATEWAY.add(physical);
    }
  }

  /**
   * Returns whether the connection has reached a gateway, and its settings allow one text for the
   * tickets and a write. With a negative threshold the driver describes the write first, which
   * takes the snapshot before the admission. With autosave, a failed write would take the tickets
   * with it.
   */
  static boolean canCombine(Connection connection) throws SQLException {
    Object physical = physical(connection);
    return AT_GATEWAY.contains(physical)
        && (Integer) JdbcProxy.call(physical, GET_THRESHOLD, null) >= 0
        && JdbcProxy.call(physical, GET_AUTOSAVE, null).toString().equals("NEVER");
  }

  /** Makes a prepared statement act as a plain one, which has no plan that DDL could invalidate. */
  static void neverPrepareOnServer(Statement statement) throws SQLException {
    Object own = statement.unwrap(SET_THRESHOLD.getDeclaringClass());
    JdbcProxy.call(own, SET_THRESHOLD, new Object[] {0});
  }

  /** Returns null for another driver, or for a pool that hides its connections. */
  private static Object physical(Connection connection) {
    if (GET_THRESHOLD == null || GET_AUTOSAVE == null || SET_THRESHOLD == null) {
      return null;
    }
    try {
      Class<?> type = GET_THRESHOLD.getDeclaringClass();
      return connection.isWrapperFor(type) ? connection.unwrap(type) : null;
    } catch (SQLException | UnsupportedOperationException e) {
      return null;
    }
  }

  private static Method find(String type, String method, Class<?>... parameters) {
    try {
      return Class.forName("org.postgresql." + type).getMethod(method, parameters);
    } catch (ReflectiveOperationException e) {
      return null;
    }
  }
}
