package lockd;

import static lockd.Database.AS_USER;
import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/**
 * Checks lockd/client/contract/statements.txt against the servers, and the classifier against that
 * table. If {@code LOCKD_MYSQLD} names MySQL's server, that takes the place of MariaDB.
 */
class StatementsTest {
  private static final String MYSQLD = System.getenv("LOCKD_MYSQLD");

  private static final String POSTGRES_OBJECTS =
      """
      drop schema if exists statements cascade; create schema statements;
      set search_path = statements;
      create table log (n int); create table t (id int primary key, a int); create index i on t (a);
      insert into t values (1, 0); create table temporary_rows (a int);
      create table parts (a int) partition by list (a);
      create table part partition of parts for values in (1);
      create function f() returns int language sql as 'insert into t values (8, 8) returning a';
      create procedure p() language plpgsql as 'begin delete from t; commit; end';
      prepare q as delete from t
      """;

  private static final String MYSQL_OBJECTS =
      """
      drop database if exists statements; create database statements; use statements;
      create table log (n int); create table t (id int primary key, a int, index i (a));
      insert into t values (1, 0); create table temporary_rows (a int); grant insert on t to r;
      create function f() returns int deterministic begin delete from t; return 1; end;
      create procedure p() begin delete from t; commit; end;
      prepare q from 'commit'
      """;

  private record Row(String servers, List<String> effects, String error, String text) {}

  /** A transaction that has written the row 1, set a savepoint, and written the row 2. */
  private static final class Model {
    final List<Long> visible = new ArrayList<>(List.of(1L, 2L));
    List<Long> committed = List.of();
    boolean isOpen = true;

    void apply(String effect, Row row, Database database) {
      Set<String> implicit = Set.of("begin", "lock", "ddl", "mode", "opaque");
      if (effect.equals("commit") || database == Database.MARIADB && implicit.contains(effect)) {
        committed = List.copyOf(visible);
        isOpen = effect.equals("begin") || row.text.contains("AND CHAIN");
      } else if (effect.equals("rollback")) {
        visible.retainAll(committed);
        isOpen = false;
      } else if (effect.equals("undo")) {
        visible.remove(Long.valueOf(2));
      }
    }
  }

  @ParameterizedTest
  @EnumSource(Database.class)
  void classifierAgreesWithTheTable(Database database) throws IOException {
    Dialect dialect = database == Database.POSTGRESQL ? Dialect.POSTGRESQL : Dialect.MYSQL;
    for (Row row : rows(database)) {
      SqlText sql = new SqlText(row.text, dialect);
      assertEquals(row.effects.size(), sql.parts.size(), row.text);
      for (int i = 0; i < sql.parts.size(); i++) {
        SqlText.Kind kind = sql.parts.get(i).kind();
        assertTrue(kinds(row.effects.get(i), dialect).contains(kind.name()), row + ": " + kind);
      }
      for (int end = 0; end < row.text.length(); end++) {
        assertTrue(new SqlText(row.text.substring(0, end), dialect).parts.size() > 0);
      }
    }
  }

  @ParameterizedTest
  @EnumSource(Database.class)
  void serverAgreesWithTheTable(Database database) throws Exception {
    String url = prepareServer(database);
    List<String> differences = new ArrayList<>();
    for (Row row : rows(database)) {
      if (MYSQLD == null || !row.servers.equals("mariadb")) {
        try (Connection db = DriverManager.getConnection(url)) {
          check(row, database, db);
        } catch (AssertionError | SQLException e) {
          differences.add(row.text + ": " + e.getMessage());
        }
      }
    }
    assertEquals("", String.join("\n", differences));
  }

  private static void check(Row row, Database database, Connection db) throws SQLException {
    boolean isPostgres = database == Database.POSTGRESQL;
    String first = row.effects.get(0);
    execute(db, isPostgres ? POSTGRES_OBJECTS : MYSQL_OBJECTS);
    // A statement of the effect `mode` commits only in this state.
    execute(db, first.equals("mode") ? "set autocommit = 0; lock tables log write" : "begin");
    execute(db, "insert into log values (1); savepoint s; insert into log values (2)");
    String error = "-";
    try {
      execute(db, row.text);
    } catch (SQLException e) {
      error = row.error.equals(e.getSQLState()) ? row.error : e.toString();
    }
    assertEquals(row.error, error);
    if (!error.equals("-")) {
      return;
    }
    Model model = new Model();
    row.effects.forEach(effect -> model.apply(effect, row, database));
    List<Long> stored = new ArrayList<>(model.committed);
    String log = "select n from statements.log order by n";
    if (row.effects.equals(List.of("setting"))) {
      assertEquals(List.of(0L), numbers(db, "select a from statements.t"));
    }
    if (isPostgres || !first.equals("lock") && !first.equals("mode")) {
      assertEquals(model.visible, numbers(db, log), "visible rows");
      // The rollback removes this row only if a transaction is open.
      send(db, "insert into statements.log values (3)");
      stored.addAll(model.isOpen ? List.of() : List.of(3L));
    }
    execute(db, isPostgres ? "rollback" : "rollback; unlock tables");
    assertEquals(stored, numbers(db, log), "committed rows");
  }

  /** Returns the kinds that Java has for an effect. */
  private static Set<String> kinds(String effect, Dialect dialect) {
    return switch (effect) {
      case "work" -> Set.of("QUERY", "WRITE", "WORK");
      case "setting" -> Set.of("SETTINGS", "UTILITY");
      case "begin" -> Set.of("BEGIN");
      case "commit", "rollback" -> Set.of("END");
      case "savepoint" -> Set.of("SAVEPOINT");
      case "undo" -> Set.of("ROLLBACK_TO");
      case "lock" -> Set.of(dialect == Dialect.MYSQL ? "OPAQUE" : "WORK");
      case "ddl" -> Set.of("DDL");
      case "mode", "opaque" -> Set.of("OPAQUE");
      default -> throw new AssertionError("unknown effect " + effect);
    };
  }

  private static List<Row> rows(Database database) throws IOException {
    String other = database == Database.POSTGRESQL ? "mysql|mariadb" : "postgres";
    List<Row> rows = new ArrayList<>();
    for (String line :
        Files.readAllLines(Programs.REPOSITORY.resolve("lockd/client/contract/statements.txt"))) {
      String[] columns = line.split(" +", 4);
      if (!line.isBlank() && !line.startsWith("#") && !columns[0].matches(other)) {
        String text = columns[3].replace("<LF>", "\n").replace("<CR>", "\r");
        rows.add(new Row(columns[0], List.of(columns[1].split(",")), columns[2], text));
      }
    }
    assertTrue(rows.size() > 1);
    return rows;
  }

  /** Returns an administrator's URL with which the driver sends each text as it is. */
  private static String prepareServer(Database database) throws Exception {
    if (database == Database.POSTGRESQL) {
      try (Connection db = database.administrator()) {
        send(db, "create database statements");
        send(db, "create role r");
      }
      String url = "jdbc:postgresql://127.0.0.1:%d/statements?user=postgres&preferQueryMode=simple";
      return url.formatted(database.direct);
    }
    if (MYSQLD == null) {
      database.url();
    }
    int port = MYSQLD == null ? database.direct : startMySql();
    String url =
        "jdbc:mariadb://127.0.0.1:" + port + "/?user=root&allowMultiQueries=true&sslMode=disable";
    try (Connection db = DriverManager.getConnection(url)) {
      send(db, "create user r");
    }
    return url;
  }

  private static int startMySql() throws Exception {
    Path directory = Programs.directory();
    if (!AS_USER.isEmpty()) {
      Programs.run("chown", "65534", directory);
    }
    int port = Ports.free();
    var files = List.of("--no-defaults", "--datadir=" + directory + "/data");
    Programs.run(AS_USER, MYSQLD, files, "--initialize-insecure");
    Programs.start(
            AS_USER,
            MYSQLD,
            files,
            List.of("--socket=" + directory + "/socket", "--secure-file-priv=" + directory),
            List.of("--bind-address=127.0.0.1", "--port=" + port, "--mysqlx=OFF"))
        .await("ready for connections");
    return port;
  }

  /** Sends a text, and reads all of its results, which may contain an error. */
  private static void execute(Connection db, String text) throws SQLException {
    try (Statement statement = db.createStatement()) {
      statement.setEscapeProcessing(false);
      statement.execute(text);
      while (statement.getMoreResults() || statement.getUpdateCount() >= 0) {}
    }
  }
}
