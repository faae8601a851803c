package lockd;

import java.io.OutputStream;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Blob;
import java.sql.CallableStatement;
import java.sql.Clob;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLWarning;
import java.sql.Savepoint;
import java.sql.Statement;
import java.sql.Types;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;

/**
 * Wraps a connection, and each JDBC object that leads back to it, so that all statements and
 * commits pass through the connection's {@link Transactions}.
 */
final class JdbcProxy implements InvocationHandler {
  private static final Set<Class<?>> WRAPPED =
      Set.of(
          Statement.class,
          PreparedStatement.class,
          CallableStatement.class,
          ResultSet.class,
          DatabaseMetaData.class);

  private final Transactions transactions;

  /** The wrapper's interface. Comparing it is much cheaper than a failing {@code instanceof}. */
  private final Class<?> type;

  private final Object target;

  /** The wrapper of the object that made the target; null for the connection. */
  private final JdbcProxy parent;

  /** The text of a prepared statement, or null. */
  private final String text;

  /** The analysis of {@link #text}, from its first execution. */
  private SqlText sql;

  /** The texts in a plain statement's batch. */
  private final List<String> batch = new ArrayList<>();

  private final Object proxy;

  /** The last execution's warnings, if the driver forgets them at the commit that lockd adds. */
  private SQLWarning warnings;

  private JdbcProxy(
      Transactions transactions, Class<?> type, Object target, JdbcProxy parent, String text) {
    this.transactions = transactions;
    this.type = type;
    this.target = target;
    this.parent = parent;
    this.text = text;
    InvocationHandler handler =
        type == ResultSet.class ? new JdbcRows(transactions, (ResultSet) target, this) : this;
    this.proxy =
        Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, handler);
  }

  static Connection wrap(Coverage coverage, Connection connection) throws SQLException {
    try {
      Transactions transactions = new Transactions(coverage, connection);
      return (Connection)
          new JdbcProxy(transactions, Connection.class, connection, null, null).proxy;
    } catch (SQLException | Error e) {
      connection.close();
      throw e;
    }
  }

  @Override
  public Object invoke(Object self, Method method, Object[] arguments) throws SQLException {
    Transaction transaction = transactions.current();
    try {
      Object result = dispatch(self, method, arguments);
      return result == null ? null : wrapResult(method, arguments, result);
    } catch (SQLException e) {
      throw transactions.reported(e, transaction);
    }
  }

  private Object dispatch(Object self, Method method, Object[] arguments) throws SQLException {
    Object first = arguments == null ? null : arguments[0];
    Transactions.Action call = () -> call(method, arguments);
    return switch (method.getName()) {
      case "equals" -> self == first;
      case "hashCode" -> System.identityHashCode(self);
      case "unwrap" ->
          ((Class<?>) first).isInstance(self) ? self : transactions.unwrap(call, canSend());
      case "execute", "executeQuery", "executeUpdate", "executeLargeUpdate" -> {
        SqlText sent =
            first instanceof String it
                ? new SqlText(it, transactions.dialect())
                : preparedOr(SqlText.UNSEEN);
        yield transactions.execute((Statement) target, sent, () -> executeAndKeepWarnings(call));
      }
      case "getWarnings" -> warnings == null ? transactions.watch(call) : warnings;
      case "clearWarnings" -> {
        warnings = null;
        yield transactions.watch(call);
      }
      case "addBatch", "clearBatch", "executeBatch", "executeLargeBatch" ->
          onBatch(method.getName(), first, call);
      case "insertRow", "updateRow", "deleteRow" -> transactions.execute(null, SqlText.WRITE, call);
      case "refreshRow" -> transactions.execute(null, SqlText.LOOKUP, call);
      // pgjdbc stores the large object at once, which takes the snapshot.
      case "setBlob", "setClob", "setObject" ->
          bindsLargeObject(method, arguments)
              ? transactions.lookUpIn(Dialect.POSTGRESQL, call)
              : transactions.watch(call);
      // Another thread cancels a statement, and must not wait for that statement.
      case "cancel" -> call.run();
      default -> {
        if (parent == null) {
          yield onConnection(method.getName(), first, call);
        } else if (type == Blob.class || type == Clob.class) {
          yield onLargeObject(method.getName(), call);
        } else if (method.getName().endsWith("MetaData") && target instanceof Statement) {
          yield transactions.lookUpIn(Dialect.MYSQL, call);
        }
        yield queriesCatalog(method) ? transactions.lookUp(call) : transactions.watch(call);
      }
    };
  }

  private static boolean bindsLargeObject(Method setter, Object[] arguments) {
    return !setter.getName().equals("setObject")
        || arguments[1] instanceof Blob
        || arguments[1] instanceof Clob
        || arguments.length > 2
            && arguments[2] instanceof Integer type
            && (type == Types.BLOB || type == Types.CLOB);
  }

  private boolean canSend() throws SQLException {
    return target instanceof ResultSet rows
        ? !rows.isClosed() && rows.getConcurrency() == ResultSet.CONCUR_UPDATABLE
        : parent == null || target instanceof Statement;
  }

  private Object executeAndKeepWarnings(Transactions.Action call) throws SQLException {
    warnings = null;
    Object result = call.run();
    warnings = transactions.willClearWarnings() ? ((Statement) target).getWarnings() : null;
    return result;
  }

  private SqlText preparedOr(SqlText other) throws SQLException {
    if (sql == null && text != null) {
      sql = SqlText.ofPrepared(text, transactions.dialect());
    }
    return sql == null ? other : sql;
  }

  private static boolean queriesCatalog(Method method) {
    return method.getDeclaringClass() == DatabaseMetaData.class
        && (method.getReturnType() == ResultSet.class || method.getName().equals("getSQLKeywords"));
  }

  private Object onBatch(String method, Object first, Transactions.Action call)
      throws SQLException {
    if (method.equals("addBatch")) {
      call.run();
      transactions.addedToBatch();
      if (first instanceof String added) {
        batch.add(added);
      }
      return null;
    }
    try {
      boolean isLarge = method.equals("executeLargeBatch");
      return method.equals("clearBatch")
          ? call.run()
          : transactions.executeBatch(
              (Statement) target,
              preparedOr(SqlText.WRITE),
              batch,
              isLarge,
              () -> executeAndKeepWarnings(call));
    } finally {
      batch.clear();
    }
  }

  private Object onConnection(String method, Object first, Transactions.Action call)
      throws SQLException {
    return switch (method) {
      case "commit" -> transactions.commit();
      case "rollback" ->
          first instanceof Savepoint to
              ? transactions.rollback(to, call)
              : transactions.rollback(call);
      case "setSavepoint" -> transactions.setSavepoint(call);
      case "setAutoCommit" -> transactions.setAutoCommit((Boolean) first);
      case "close" -> transactions.close();
      case "abort" -> transactions.abort(call);
      case "getSchema" -> transactions.lookUpIn(Dialect.POSTGRESQL, call);
      case "createStatement", "prepareStatement" ->
          transactions.makeStatement(() -> transactions.watch(call));
      case "prepareCall" ->
          transactions.makeStatement(() -> transactions.lookUpIn(Dialect.MYSQL, call));
      default -> transactions.watch(call);
    };
  }

  private Object onLargeObject(String method, Transactions.Action call) throws SQLException {
    return switch (method) {
      case "free", "toString" -> transactions.watch(call);
      case "setBytes", "setString", "setCharacterStream", "truncate" ->
          transactions.useLargeObject(SqlText.WRITE, call);
      case "setBinaryStream", "setAsciiStream" ->
          new LargeObjectStream(
              transactions, (OutputStream) transactions.useLargeObject(SqlText.WRITE, call));
      default -> transactions.useLargeObject(SqlText.LOOKUP, call);
    };
  }

  /** Returns the interface of a result's wrapper, or null if the result needs none. */
  private Class<?> wrapperType(Method method, Object result) throws SQLException {
    Class<?> type = method.getReturnType();
    if (method.getName().equals("getObject")) {
      type =
          switch (result) {
            case ResultSet _ -> ResultSet.class;
            case Blob _ -> Blob.class;
            case Clob _ -> Clob.class;
            default -> type;
          };
    }
    if (type == Blob.class || type == Clob.class) {
      return transactions.fencesLargeObjects() ? type : null;
    }
    return type == Connection.class || WRAPPED.contains(type) ? type : null;
  }

  private Object wrapResult(Method method, Object[] arguments, Object result) throws SQLException {
    Class<?> type = wrapperType(method, result);
    if (type == null) {
      return result;
    }
    for (JdbcProxy above = parent; above != null; above = above.parent) {
      if (type == Connection.class ? above.parent == null : above.target == result) {
        return above.proxy;
      }
    }
    boolean isPrepared = parent == null && arguments != null && arguments[0] instanceof String;
    String prepared = isPrepared ? (String) arguments[0] : null;
    return new JdbcProxy(transactions, type, result, this, prepared).proxy;
  }

  /** Calls a method of the driver, whose exceptions pass unchanged. */
  private Object call(Method method, Object[] arguments) throws SQLException {
    try {
      return method.invoke(target, arguments);
    } catch (InvocationTargetException e) {
      if (e.getCause() instanceof SQLException cause) {
        throw cause;
      } else if (e.getCause() instanceof RuntimeException cause) {
        throw cause;
      } else if (e.getCause() instanceof Error cause) {
        throw cause;
      }
      throw new SQLException(e.getCause());
    } catch (IllegalAccessException e) {
      throw new AssertionError("internal error: lockd was denied access to a JDBC method", e);
    }
  }
}
