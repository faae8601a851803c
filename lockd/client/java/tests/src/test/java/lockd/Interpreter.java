package lockd;

import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertNotEquals;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Collectors;
import java.util.stream.LongStream;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * Runs the programs of lockd/client/contract. Java has no fenced block, so a block is a JDBC
 * transaction on a connection that is borrowed under a guard, and closed at the block's end.
 */
@SuppressWarnings("try")
final class Interpreter implements AutoCloseable {
  /** Each run has its own range of so many ids, which saves emptying the table. */
  private static final long ROWS_PER_RUN = 1000;

  /** The rival changes this many rows, so that MariaDB picks the smaller program as its victim. */
  private static final int RIVAL_ROWS = 200;

  private static final AtomicLong RANGES = new AtomicLong(1000);

  /**
   * The result of a run.
   *
   * @param commits the program's committed rows after each of its own commits
   * @param unrelated the rows of the unrelated requests that the program has reached
   * @param acknowledged the rows whose insert and commit have both returned without an error
   * @param wasAborted whether the server has rolled back a transaction in which the program went on
   */
  record Result(
      String ending,
      List<String> records,
      List<Long> rows,
      List<List<Long>> commits,
      List<Long> unrelated,
      List<Long> acknowledged,
      boolean wasAborted) {}

  private static final class OwnError extends Exception {
    private static final long serialVersionUID = 1;
  }

  private final Database database;
  private final Lockd client = Cell.shared().connect();
  private final ExecutorService workers = Executors.newCachedThreadPool();
  private final FencedDataSource fenced;
  private final HikariDataSource direct;
  private final Connection administrator;
  private final Connection rival;
  private final long rivalId;
  private final long contended = newRange();

  Interpreter(Database database) throws Exception {
    this(database, false);
  }

  /** {@code isSpied} puts P6Spy between the fenced data source and the driver. */
  Interpreter(Database database, boolean isSpied) throws Exception {
    this.database = database;
    HikariDataSource pool = database.pool(2);
    if (isSpied) {
      pool.setJdbcUrl(pool.getJdbcUrl().replace("jdbc:", "jdbc:p6spy:"));
    }
    direct = database.pool(2);
    direct.setJdbcUrl(database.url(database.direct));
    pool.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    direct.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
    fenced = client.fence(pool);
    administrator = database.administrator();
    rival = database.administrator();
    if (database == Database.POSTGRESQL) {
      // PostgreSQL's victim is the session that looks for the deadlock first.
      send(rival, "set deadlock_timeout = '1h'");
    }
    rivalId = idOf(rival);
    String rows =
        LongStream.rangeClosed(contended, contended + RIVAL_ROWS + 1)
            .mapToObj(id -> "(" + id + ", 0)")
            .collect(Collectors.joining(", "));
    send(rival, "insert into unguarded values " + rows);
    rival.setTransactionIsolation(Connection.TRANSACTION_READ_COMMITTED);
    rival.setAutoCommit(false);
  }

  static long newRange() {
    return RANGES.incrementAndGet() * ROWS_PER_RUN;
  }

  Result run(String program, boolean isFenced) throws Exception {
    return new Run(isFenced).run(program);
  }

  @Override
  public void close() throws SQLException, IOException {
    workers.shutdown();
    rival.close();
    administrator.close();
    direct.close();
    fenced.close();
    client.close();
  }

  /** Makes a transaction the victim of a deadlock, and returns its error. */
  SQLException deadlock(Connection victim) throws Exception {
    String update = "update unguarded set n = n + 1 where id ";
    Future<?> blocked = null;
    try {
      send(victim, update + "= " + contended);
      send(rival, update + "between " + (contended + 1) + " and " + (contended + RIVAL_ROWS));
      blocked = workers.submit(() -> send(rival, update + "= " + contended));
      if (database == Database.POSTGRESQL) {
        String waits = "select 1 from pg_locks where not granted and pid = " + rivalId;
        until(() -> !numbers(administrator, waits).isEmpty());
      }
      send(victim, update + "= " + (contended + 1));
      throw new AssertionError("the program was not the victim of the deadlock");
    } catch (SQLException e) {
      return e;
    } finally {
      if (blocked != null) {
        blocked.get();
      }
      rival.rollback();
    }
  }

  /** Inserts each row with the same mutable parameter, and overwrites that after each call. */
  static void putWithOneObject(
      Database database, Connection db, String table, long base, String[] rows)
      throws SQLException {
    String number = database == Database.POSTGRESQL ? "get_byte(?, 0)" : "ascii(?)";
    String sql = "insert into %s (id) values (%d + %s)".formatted(table, base, number);
    byte[] parameter = new byte[1];
    try (PreparedStatement statement = db.prepareStatement(sql)) {
      for (String row : rows) {
        parameter[0] = Byte.parseByte(row);
        statement.setBytes(1, parameter);
        statement.executeUpdate();
        parameter[0] = 99;
      }
    }
  }

  static boolean send(Connection connection, String sql) throws SQLException {
    try (Statement statement = connection.createStatement()) {
      return statement.execute(sql);
    }
  }

  static List<Long> numbers(Connection connection, String sql) throws SQLException {
    try (Statement statement = connection.createStatement();
        ResultSet rows = statement.executeQuery(sql)) {
      List<Long> numbers = new ArrayList<>();
      while (rows.next()) {
        numbers.add(rows.getLong(1));
      }
      return numbers;
    }
  }

  private long idOf(Connection connection) throws SQLException {
    String function = database == Database.POSTGRESQL ? "pg_backend_pid" : "connection_id";
    return numbers(connection, "select " + function + "()").get(0);
  }

  private static boolean succeeds(Callable<?> work) throws Exception {
    try {
      work.call();
      return true;
    } catch (SQLException _) {
      return false;
    }
  }

  private final class Run {
    private final boolean isFenced;
    private final DataSource source;
    private final String table;
    private final long base = newRange();
    private final Deque<String> steps = new ArrayDeque<>();
    private final List<String> records = new ArrayList<>();
    private final List<List<Long>> commits = new ArrayList<>();
    private final List<Long> unrelated = new ArrayList<>();
    private final List<Long> uncommitted = new ArrayList<>();
    private final List<Long> acknowledged = new ArrayList<>();
    private Guard outer;
    private Connection db;
    private PreparedStatement insert;
    private int innerLocks;
    private boolean wasAborted;

    Run(boolean isFenced) {
      this.isFenced = isFenced;
      this.source = isFenced ? fenced : direct;
      this.table = isFenced ? "contract" : "unguarded";
    }

    Result run(String program) throws Exception {
      steps.addAll(program.equals("-") ? List.of() : List.of(program.split(" ")));
      String ending = "ok";
      try (Guard guard = lock("outer")) {
        outer = guard;
        try (Connection borrowed = source.getConnection()) {
          db = borrowed;
          db.setAutoCommit(false);
          insert = prepare(db);
          runSteps();
          commit();
        }
        runSteps();
      } catch (OwnError _) {
        ending = "raised";
      } catch (SQLException | LockLostException e) {
        ending = Outcome.of(e).name().toLowerCase(Locale.ROOT).replace('_', '-');
        if (isFenced && !acknowledged.isEmpty()) {
          assertNotEquals("rolled-back", ending, program);
        }
        // The contract's ending for a driver's error concerns only the work since the last commit.
        // Without lockd no error has an outcome, and closing the connection has rolled back.
        if (ending.equals("unknown") && !(isFenced && commits.isEmpty())) {
          ending = "rolled-back";
        }
      }
      List<Long> rows = rows(ROWS_PER_RUN);
      return new Result(ending, records, rows, commits, unrelated, acknowledged, wasAborted);
    }

    /** Runs steps up to the end of the block, savepoint or program. */
    private void runSteps() throws Exception {
      for (String step = steps.poll(); step != null; step = steps.poll()) {
        if (step.equals(")") || step.equals("end")) {
          return;
        }
        String[] parts = step.split(":");
        runStep(parts[0], parts.length > 1 ? parts[1] : "");
      }
    }

    private void runStep(String kind, String row) throws Exception {
      switch (kind) {
        case "put" -> putInBlock(row);
        case "try", "late" -> {
          boolean isStored = record(() -> putInBlock(row));
          wasAborted |= !isStored && database == Database.POSTGRESQL;
        }
        case "batch" -> {
          for (String each : row.split(",")) {
            insert.setLong(1, base + Long.parseLong(each));
            insert.addBatch();
          }
          insert.executeBatch();
          Stream.of(row.split(",")).map(Long::valueOf).forEach(uncommitted::add);
        }
        case "reuse" -> reuse(row.split(","));
        case "fail(" -> {
          // Java has no inner block, so the application undoes its failed work itself.
          try (Guard inner = lock("inner-" + ++innerLocks)) {
            runStep("undo(", "");
          }
        }
        case "read" -> records.add("" + numbers(db, select("count(*)", 100)).get(0));
        case "keep(", "undo(" -> {
          int before = uncommitted.size();
          Savepoint savepoint = db.setSavepoint();
          runSteps();
          if (kind.equals("keep(")) {
            db.releaseSavepoint(savepoint);
          } else {
            db.rollback(savepoint);
            uncommitted.subList(before, uncommitted.size()).clear();
          }
        }
        case "nest(" -> {
          try (Guard inner = lock("inner-" + ++innerLocks)) {
            runSteps();
          }
        }
        case "commit" -> {
          commit();
          commits.add(rows(100));
        }
        case "rollback" -> {
          db.rollback();
          uncommitted.clear();
        }
        case "deadlock" -> wasAborted |= deadlock(db) != null;
        case "disconnect" -> wasAborted |= !succeeds(this::disconnect);
        case "other" -> unrelated.add(workers.submit(() -> other(row)).get());
        case "bare" ->
            workers.submit(() -> client.withoutLocks(() -> record(() -> putAlone(row)))).get();
        case "lose" -> {
          Cell.shared().breakNow(outer.name());
          until(() -> !outer.isHeld());
        }
        case "raise" -> throw new OwnError();
        default -> throw new AssertionError("unknown step " + kind);
      }
    }

    private void reuse(String[] rows) throws SQLException {
      putWithOneObject(database, db, table, base, rows);
      Stream.of(rows).map(Long::valueOf).forEach(uncommitted::add);
    }

    private boolean putInBlock(String row) throws SQLException {
      put(insert, row);
      return uncommitted.add(Long.valueOf(row));
    }

    private void commit() throws SQLException {
      db.commit();
      acknowledged.addAll(uncommitted);
      uncommitted.clear();
    }

    /** Always throws the error of a statement. */
    private Void disconnect() throws SQLException {
      boolean isPostgres = database == Database.POSTGRESQL;
      long id = idOf(db);
      send(administrator, isPostgres ? "select pg_terminate_backend(" + id + ")" : "kill " + id);
      while (true) {
        send(db, "select 1");
      }
    }

    private long other(String row) throws Exception {
      try (Guard guard = lock("other")) {
        putAlone(row);
      }
      return Long.parseLong(row);
    }

    private Void putAlone(String row) throws SQLException {
      try (Connection own = source.getConnection()) {
        own.setAutoCommit(false);
        put(prepare(own), row);
        own.commit();
      }
      return null;
    }

    private boolean record(Callable<?> work) throws Exception {
      boolean hasSucceeded = succeeds(work);
      records.add(hasSucceeded ? "ok" : "failed");
      return hasSucceeded;
    }

    private Guard lock(String name) throws InterruptedException {
      return isFenced ? client.exclusive("contract/" + contended + "/" + name).acquire() : null;
    }

    private PreparedStatement prepare(Connection connection) throws SQLException {
      return connection.prepareStatement("insert into " + table + " (id) values (?)");
    }

    private int put(PreparedStatement statement, String row) throws SQLException {
      statement.setLong(1, base + Long.parseLong(row));
      return statement.executeUpdate();
    }

    private List<Long> rows(long below) throws SQLException {
      return numbers(administrator, select("id - " + base, below) + " order by id");
    }

    private String select(String what, long below) {
      return "select %s from %s where id > %d and id < %d"
          .formatted(what, table, base, base + below);
    }
  }
}
