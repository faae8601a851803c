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
 * <p>In auto-commit mode, COMMIT is a third part. An implicit transaction would not do, because the
 * driver may put a Sync between the parts.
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

  /** The rows that a rule of the table has made the write return, or null. */
  private ResultSet rows;

  private long count;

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
        if (returning == null || !Pgjdbc.canCombine(connection) || !canReproduce(sql)) {
          return null;
        }
        return (tickets, commits) -> {
          send(connection, tickets, sql.text + returning + (commits ? "\n;COMMIT" : ""));
          return () -> read(name, !returning.isEmpty());
        };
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

  private void send(Connection connection, String tickets, String text) throws SQLException {
    prepareSubstitute(connection, Dialect.SET_CONFIG + ";" + text);
    substitute.setString(1, tickets);
    parameters.copyTo(substitute, 1);
    substitute.execute();
  }

  /** Returns the value of the caller's execute method. */
  private Object read(String method, boolean hasKeys) throws SQLException {
    if (!Dialect.hasPasses(substitute.getResultSet())) {
      throw SqlErrors.noGateway();
    }
    if (substitute.getMoreResults() && hasKeys) {
      keys = substitute.getResultSet();
      count = keys.last() ? keys.getRow() : 0;
      keys.beforeFirst();
    } else {
      rows = substitute.getResultSet();
      count = substitute.getLargeUpdateCount();
    }
    if (method.equals("execute")) {
      return rows != null;
    } else if (rows != null) {
      throw new SQLException("the update has returned rows: use execute()", TOO_MANY_RESULTS);
    }
    return method.equals("executeUpdate") ? smallCount() : count;
  }

  private Object smallCount() {
    return count > Integer.MAX_VALUE ? Statement.SUCCESS_NO_INFO : (int) count;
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
    return switch (method.getName()) {
      case "getGeneratedKeys" -> keys == null ? substitute.getGeneratedKeys() : keys;
      case "getResultSet" -> rows;
      case "getUpdateCount" -> smallCount();
      case "getLargeUpdateCount" -> count;
      case "getMoreResults" -> {
        rows = null;
        count = -1;
        yield false;
      }
      default -> JdbcProxy.call(substitute, method, arguments);
    };
  }

  private void closeSubstitute() throws SQLException {
    PreparedStatement last = substitute;
    substitute = null;
    keys = rows = null;
    count = -1;
    if (last != null) {
      last.close();
    }
  }
}
