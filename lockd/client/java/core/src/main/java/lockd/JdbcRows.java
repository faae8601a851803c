package lockd;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.ResultSet;
import java.sql.SQLException;

/**
 * Calls the most frequent methods of a result set without reflection, which would cost more than
 * the driver's own work. These methods send no statement, and return nothing that needs a wrapper.
 * All others go to the {@link JdbcProxy}.
 */
record JdbcRows(Transactions transactions, ResultSet rows, JdbcProxy others)
    implements InvocationHandler {
  /** Stands for the result of a method that this class does not call. */
  private static final Object OTHER = new Object();

  @Override
  public Object invoke(Object self, Method method, Object[] arguments) throws SQLException {
    Transaction transaction = transactions.current();
    Object result;
    try {
      result = read(method.getName(), arguments);
    } catch (SQLException e) {
      transactions.noteFailure(e);
      throw transactions.reported(e, transaction);
    }
    return result == OTHER ? others.invoke(self, method, arguments) : result;
  }

  private Object read(String method, Object[] arguments) throws SQLException {
    if (arguments == null) {
      return switch (method) {
        case "next" -> rows.next();
        case "wasNull" -> rows.wasNull();
        default -> OTHER;
      };
    } else if (arguments[0] instanceof Integer column) {
      return switch (method) {
        case "getBoolean" -> rows.getBoolean(column);
        case "getInt" -> rows.getInt(column);
        case "getLong" -> rows.getLong(column);
        case "getDouble" -> rows.getDouble(column);
        case "getString" -> rows.getString(column);
        default -> OTHER;
      };
    } else if (arguments[0] instanceof String label) {
      return switch (method) {
        case "getBoolean" -> rows.getBoolean(label);
        case "getInt" -> rows.getInt(label);
        case "getLong" -> rows.getLong(label);
        case "getDouble" -> rows.getDouble(label);
        case "getString" -> rows.getString(label);
        default -> OTHER;
      };
    }
    return OTHER;
  }
}
