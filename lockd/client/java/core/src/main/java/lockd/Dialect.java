package lockd;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.sql.Statement;
import java.util.Set;

/** The statements with which each kind of database takes tickets for one transaction. */
enum Dialect {
  POSTGRESQL {
    @Override
    boolean present(Connection connection, String tickets) throws SQLException {
      try (PreparedStatement statement = connection.prepareStatement(SET_CONFIG)) {
        statement.setString(1, tickets);
        try (ResultSet result = statement.executeQuery()) {
          // A gateway answers with an array of passes. A bare server returns the tickets.
          return result.next() && result.getString(1).startsWith("{");
        }
      }
    }

    /** An aborted transaction refuses every query, but pgjdbc's commit would report nothing. */
    @Override
    boolean canCommit(Connection connection) {
      try {
        send(connection, "SELECT 1");
        return true;
      } catch (SQLException _) {
        return false;
      }
    }
  },

  MYSQL {
    @Override
    boolean present(Connection connection, String tickets) throws SQLException {
      // A parameter keeps the tickets from tracers. The gateway needs them in the text, so the
      // driver must fill it in: MySQL's does so for every SET, and MariaDB's after this comment.
      boolean isMariaDb = hasMariaDbDriver(connection);
      try (PreparedStatement statement =
          connection.prepareStatement((isMariaDb ? "/*client prepare*/" : "") + SET_TICKET + "?")) {
        statement.setString(1, tickets);
        // Avoid executeUpdate, which MySQL's driver refuses on a read-only connection.
        statement.execute();
        // A gateway reports the accepted tickets as affected rows. A bare server reports none.
        return statement.getUpdateCount() > 0;
      } catch (SQLException e) {
        if (!SqlErrors.is(FenceRefusal.MISPLACED, e)) {
          throw e;
        }
      }
      // The driver may have prepared it on the server. The gateway repeats any other refusal.
      try (Statement statement = connection.createStatement()) {
        statement.execute(SET_TICKET + "'" + tickets + "'");
        return statement.getUpdateCount() > 0;
      }
    }

    /**
     * Drivers skip COMMIT and ROLLBACK if no statement has touched a table. The tickets would then
     * stay for the next transaction, which may be another thread's.
     */
    @Override
    boolean end(Connection connection, String command) throws SQLException {
      send(connection, command);
      return true;
    }

    @Override
    boolean beginsAgainAfter(Connection connection, SQLException error) {
      for (Throwable cause : SqlErrors.causes(error)) {
        if (cause instanceof SQLException sql) {
          // MySQL's driver gives a timeout the state of a deadlock.
          if (sql.getErrorCode() == LOCK_WAIT_TIMEOUT) {
            return rollsBackOnTimeout(connection);
          } else if (SqlErrors.state(sql).startsWith("40")
              || SqlErrors.isBrokenConnection(sql)
              || ROLLBACKS.contains(sql.getErrorCode())) {
            return true;
          }
        }
      }
      return false;
    }

    private boolean rollsBackOnTimeout(Connection connection) {
      try (Statement statement = connection.createStatement();
          ResultSet result = statement.executeQuery("SELECT @@innodb_rollback_on_timeout")) {
        return result.next() && result.getBoolean(1);
      } catch (SQLException _) {
        return true;
      }
    }
  },

  /** Any other database, which serves only transactions without tickets. */
  UNSUPPORTED {
    @Override
    boolean present(Connection connection, String tickets) throws SQLException {
      throw new SQLFeatureNotSupportedException(
          "lockd fences PostgreSQL, MariaDB and MySQL, and this database is "
              + connection.getMetaData().getDatabaseProductName());
    }
  };

  private static final String SET_CONFIG = "SELECT set_config('fence.ticket', ?, true)";
  private static final String SET_TICKET = "SET @fence_transaction_ticket = ";

  private static final int LOCK_WAIT_TIMEOUT = 1205;

  /** InnoDB's errors for a changed row under snapshot isolation, a full lock table, a deadlock. */
  private static final Set<Integer> ROLLBACKS = Set.of(1020, 1206, 1213);

  static Dialect of(Connection connection) throws SQLException {
    return switch (connection.getMetaData().getDatabaseProductName()) {
      case "PostgreSQL" -> POSTGRESQL;
      case "MariaDB", "MySQL" -> MYSQL;
      default -> UNSUPPORTED;
    };
  }

  static boolean hasMariaDbDriver(Connection connection) throws SQLException {
    return connection.getMetaData().getDriverName().startsWith("MariaDB");
  }

  static void send(Connection connection, String sql) throws SQLException {
    try (Statement statement = connection.createStatement()) {
      statement.execute(sql);
    }
  }

  /** Presents the tickets until the transaction ends. Returns whether a gateway accepted them. */
  abstract boolean present(Connection connection, String tickets) throws SQLException;

  /** Asks the gateway, in a transaction that has tickets. */
  boolean fencesWholeTransactions(Connection connection) throws SQLException {
    String question = this == POSTGRESQL ? "SHOW fence.scope" : "SELECT @fence_scope";
    try (Statement statement = connection.createStatement();
        ResultSet result = statement.executeQuery(question)) {
      return result.next() && "transaction".equals(result.getString(1));
    }
  }

  /** Sends COMMIT or ROLLBACK and returns true, unless the driver's method ends the tickets. */
  boolean end(Connection connection, String command) throws SQLException {
    return false;
  }

  /** Returns whether the error has rolled the transaction back, while statements can continue. */
  boolean beginsAgainAfter(Connection connection, SQLException error) {
    return false;
  }

  /** Returns whether a transaction in which an error has occurred can still commit. */
  boolean canCommit(Connection connection) throws SQLException {
    return !connection.isClosed();
  }
}
