package lockd;

import java.lang.reflect.Method;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.Set;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * Sends a PostgreSQL write in one round trip with BEGIN and its tickets. pgjdbc pipelines only the
 * parts of one SQL text, so a substitute with both parts runs in place of the caller's statement,
 * and then provides its results. A statement that the substitute might not reproduce runs by
 * itself.
 *
 * <p>The commit stays a round trip of its own. So the locks and the gateway's answer are checked
 * before it, and a connection that breaks during the write is a certain rollback.
 */
final class Piggyback {
  /** The methods that report the result of the last execution. */
  private static final Set<String> RESULTS =
      Set.of(
          "getUpdateCount",
          "getLargeUpdateCount",
          "getResultSet",
          "getMoreResults",
          "getGeneratedKeys",
          "getWarnings",
          "clearWarnings");

  /** The methods after which the statement may have settings that a substitute lacks. */
  private static final Set<String> SETTINGS =
      Set.of("unwrap", "closeOnCompletion", "setEscapeProcessing", "setCursorName");

  /** Matches a name that means the same whether or not the driver is set to quote it. */
  private static final Pattern COLUMN = Pattern.compile("[a-z_][a-z0-9_]*");

  /** pgjdbc's state for an update that returns rows. */
  private static final String TOO_MANY_RESULTS = "0100E";

  private final Statement statement;
  private final Parameters parameters = new Parameters();

  /** The arguments of {@code prepareStatement}, or null for a plain statement. */
  private final Object[] prepared;

  private boolean hasOwnSettings;

  /** The statement that has run last, unless that was the caller's own. */
  private volatile PreparedStatement substitute;

  /** The generated keys, which the substitute returns as ordinary rows, or null. */
  private ResultSet keys;

  /** The update count that goes with the keys. */
  private int count;

  Piggyback(Statement statement, Object[] prepared) {
    this.statement = statement;
    this.prepared = prepared;
    this.hasOwnSettings = statement instanceof CallableStatement;
  }

  /** Performs a call of the caller's statement, or of the substitute if that has the answer. */
  Object call(Method method, Object[] arguments) throws SQLException {
    String name = method.getName();
    PreparedStatement last = substitute;
    if (last != null && name.equals("cancel")) {
      last.cancel();
      return null;
    } else if (last != null && RESULTS.contains(name)) {
      return result(method, arguments);
    } else if (name.startsWith("execute") || name.equals("close")) {
      closeSubstitute();
    } else if (SETTINGS.contains(name)) {
      hasOwnSettings = true;
    }
    Object result = JdbcProxy.call(statement, method, arguments);
    parameters.note(method, arguments);
    return result;
  }

  boolean isSubstitute(Object other) {
    return other == substitute;
  }

  /** Returns the action for one of the execute methods, which may take the tickets along. */
  Transactions.Action execution(SqlText sql, Method method, Object[] arguments) {
    return new Transactions.Action() {
      @Override
      public Object run() throws SQLException {
        return call(method, arguments);
      }

      @Override
      public Transaction.Carrier carrier(Connection connection) throws SQLException {
        String name = method.getName();
        if (name.equals("executeQuery") || (prepared == null) == (arguments == null)) {
          return null;
        }
        String returning = returning(prepared == null ? arguments : prepared);
        return returning != null && Pgjdbc.canCombine(connection) && canReproduce(sql)
            ? tickets -> execute(connection, name, sql, returning, tickets)
            : null;
      }
    };
  }

  private boolean canReproduce(SqlText sql) throws SQLException {
    return !hasOwnSettings
        && sql.isPlainWrite()
        && parameters.areComplete(sql.text.chars().filter(it -> it == '?').count())
        && statement.getMaxRows() == 0
        && statement.getMaxFieldSize() == 0;
  }

  /** Returns the clause for the keys that follow the SQL in a call, or null for other arguments. */
  private static String returning(Object[] arguments) {
    if (arguments.length != 2) {
      return "";
    } else if (arguments[1] instanceof Integer flag) {
      return flag == Statement.NO_GENERATED_KEYS
          ? ""
          : flag == Statement.RETURN_GENERATED_KEYS ? "\nRETURNING *" : null;
    } else if (arguments[1] instanceof String[] names
        && names.length > 0
        && Arrays.stream(names).allMatch(COLUMN.asMatchPredicate())) {
      return Arrays.stream(names).collect(Collectors.joining("\", \"", "\nRETURNING \"", "\""));
    }
    return null;
  }

  private Object execute(
      Connection connection, String method, SqlText sql, String returning, String tickets)
      throws SQLException {
    prepareSubstitute(connection, Dialect.SET_CONFIG + ";" + sql.text + returning);
    substitute.setString(1, tickets);
    parameters.copyTo(substitute, 1);
    substitute.execute();
    if (!Dialect.hasPasses(substitute.getResultSet())) {
      throw SqlErrors.noGateway();
    }
    boolean hasRows = substitute.getMoreResults();
    if (hasRows && !returning.isEmpty()) {
      keys = substitute.getResultSet();
      count = keys.last() ? keys.getRow() : 0;
      keys.beforeFirst();
      hasRows = false;
    }
    if (method.equals("execute")) {
      return hasRows;
    } else if (hasRows) {
      throw new SQLException("the update has returned rows: use execute()", TOO_MANY_RESULTS);
    } else if (method.equals("executeUpdate")) {
      return keys == null ? substitute.getUpdateCount() : count;
    }
    return keys == null ? substitute.getLargeUpdateCount() : count;
  }

  private void prepareSubstitute(Connection connection, String text) throws SQLException {
    closeSubstitute();
    // Any execution closes the statement's current result.
    ResultSet earlier = statement.getResultSet();
    if (earlier != null) {
      earlier.close();
    }
    substitute =
        connection.prepareStatement(
            text, ResultSet.TYPE_SCROLL_INSENSITIVE, ResultSet.CONCUR_READ_ONLY);
    substitute.setQueryTimeout(statement.getQueryTimeout());
    if (prepared == null) {
      Pgjdbc.neverPrepareOnServer(substitute);
    }
  }

  private Object result(Method method, Object[] arguments) throws SQLException {
    if (keys == null) {
      return JdbcProxy.call(substitute, method, arguments);
    }
    return switch (method.getName()) {
      case "getGeneratedKeys" -> keys;
      case "getResultSet" -> null;
      case "getUpdateCount" -> Integer.valueOf(count);
      case "getLargeUpdateCount" -> Long.valueOf(count);
      case "getMoreResults" -> {
        count = -1;
        yield false;
      }
      default -> JdbcProxy.call(substitute, method, arguments);
    };
  }

  private void closeSubstitute() throws SQLException {
    PreparedStatement last = substitute;
    substitute = null;
    keys = null;
    if (last != null) {
      last.close();
    }
  }
}
