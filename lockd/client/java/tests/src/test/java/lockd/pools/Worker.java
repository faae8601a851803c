package lockd.pools;

import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.function.IntFunction;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import javax.sql.DataSource;
import lockd.Guard;
import lockd.Lockd;

/** The worker for the benchmark of wrapped pools: see lockd/client/contract/benchmark.md. */
public final class Worker {
  private static final String UPDATE = "UPDATE items SET n = n + 1 WHERE id = ?";
  private static final String LENGTH = "SELECT length(?)";
  private static final String PARAMETERS =
      "SELECT count(*) FROM items WHERE id IN (" + list(1000, at -> "?") + ")";
  private static final String TEXT =
      "SELECT count(*) FROM items WHERE id = 1 AND name IN ("
          + list(5000, at -> "'customer number " + at + "'")
          + ");";
  private static final String ROWS = "SELECT id, n, id, n, id, n, id, n, id, name FROM items";
  private static final byte[] BYTES = "x".repeat(256 << 10).getBytes(StandardCharsets.UTF_8);

  /** The session's TTL and timeout, which are long enough for an overloaded machine. */
  private static final Duration PATIENCE = Duration.ofMinutes(1);

  private static int updates;

  /** The sum of the values read, which keeps the JIT compiler from dropping the reads. */
  private static long sum;

  private interface Operation {
    void run() throws SQLException;
  }

  private Worker() {}

  public static void main(String[] arguments) throws Exception {
    URI uri = URI.create(arguments[0]);
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    var plain = new HashMap<String, DataSource>();
    var wrapped = new HashMap<String, DataSource>();
    try (Lockd client = Lockd.builder().ttl(PATIENCE).timeout(PATIENCE).connect()) {
      var drivers =
          uri.getScheme().equals("mysql") ? List.of("mariadb", "mysql") : List.of("postgresql");
      for (String driver : drivers) {
        plain.put(driver, open(driver, uri));
        wrapped.put(driver, client.fence(open(driver, uri)));
      }
      System.out.println(String.join(" ", drivers));
      for (String line = input.readLine(); line != null; line = input.readLine()) {
        String[] words = line.split(" ");
        boolean isPlain = words[2].equals("plain");
        DataSource pool = (isPlain ? plain : wrapped).get(words[0]);
        int locks = isPlain ? 0 : Integer.parseInt(words[2]);
        Callable<Long> work = () -> measure(pool, words[1], Integer.parseInt(words[3]));
        System.out.println(client.withoutLocks(() -> under(client, locks, work)));
      }
    }
  }

  private static DataSource open(String driver, URI uri) {
    String[] login = uri.getUserInfo().split(":");
    var pool = new HikariDataSource();
    pool.setJdbcUrl("jdbc:" + driver + "://" + uri.getHost() + ":" + uri.getPort() + uri.getPath());
    if (driver.equals("mariadb")) {
      pool.addDataSourceProperty("sslMode", "disable");
    }
    pool.setUsername(login[0]);
    pool.setPassword(login[1]);
    pool.setMaximumPoolSize(1);
    return pool;
  }

  @SuppressWarnings("try")
  private static long under(Lockd client, int locks, Callable<Long> work) throws Exception {
    if (locks == 0) {
      return work.call();
    }
    try (Guard guard = client.exclusive("pools/" + locks).acquire()) {
      return under(client, locks - 1, work);
    }
  }

  private static long measure(DataSource pool, String workload, int count) throws Exception {
    if (workload.equals("autocommit") || workload.equals("transaction")) {
      return timed(count, () -> updateAlone(pool, workload.equals("transaction")));
    }
    try (Connection db = pool.getConnection()) {
      db.setAutoCommit(false);
      update(db);
      long spent = timed(count, () -> operate(db, workload));
      db.commit();
      return spent;
    }
  }

  private static void updateAlone(DataSource pool, boolean inTransaction) throws SQLException {
    try (Connection db = pool.getConnection()) {
      db.setAutoCommit(!inTransaction);
      update(db);
      if (inTransaction) {
        db.commit();
      }
    }
  }

  private static void update(Connection db) throws SQLException {
    try (PreparedStatement statement = db.prepareStatement(UPDATE)) {
      statement.setInt(1, updates++ % 10_000 + 1);
      statement.executeUpdate();
    }
  }

  private static void operate(Connection db, String workload) throws SQLException {
    switch (workload) {
      case "statement" -> update(db);
      case "batch" -> {
        try (PreparedStatement statement = db.prepareStatement(UPDATE)) {
          for (int i = 0; i < 100; i++) {
            statement.setInt(1, updates++ % 10_000 + 1);
            statement.addBatch();
          }
          statement.executeBatch();
        }
      }
      case "bytes" -> query(db, LENGTH, BYTES);
      case "document" -> {
        String items =
            list(5000, id -> "{\"id\":" + id + ",\"name\":\"name\",\"tags\":[\"a\",\"b\"]}");
        query(db, LENGTH, "{\"items\":[" + items + "]}");
      }
      case "parameters" -> query(db, PARAMETERS, IntStream.rangeClosed(1, 1000).boxed().toArray());
      case "text" -> {
        try (Statement statement = db.createStatement()) {
          statement.execute(TEXT);
        }
      }
      case "rows" -> readRows(db);
      default -> throw new IllegalArgumentException("unknown workload: " + workload);
    }
  }

  private static void query(Connection db, String text, Object... values) throws SQLException {
    try (PreparedStatement statement = db.prepareStatement(text)) {
      for (int i = 0; i < values.length; i++) {
        statement.setObject(i + 1, values[i]);
      }
      statement.execute();
    }
  }

  private static void readRows(Connection db) throws SQLException {
    try (Statement statement = db.createStatement();
        ResultSet rows = statement.executeQuery(ROWS)) {
      while (rows.next()) {
        for (int column = 1; column < 10; column++) {
          sum += rows.getInt(column);
        }
        sum += rows.getString(10).length();
      }
    }
  }

  private static String list(int count, IntFunction<String> element) {
    return IntStream.range(0, count).mapToObj(element).collect(Collectors.joining(", "));
  }

  /** Returns the CPU time of the process for the operations, in nanoseconds. */
  private static long timed(int count, Operation operation) throws SQLException, IOException {
    var threads = ManagementFactory.getThreadMXBean();
    long start = cpuOfOtherThreads() + threads.getCurrentThreadCpuTime();
    for (int i = 0; i < count; i++) {
      operation.run();
    }
    return threads.getCurrentThreadCpuTime() + cpuOfOtherThreads() - start;
  }

  /** Reads Linux's counters, because the JDK reports the time of a process in steps of 10 ms. */
  private static long cpuOfOtherThreads() throws IOException {
    File own = Path.of("/proc/thread-self").toRealPath().toFile();
    long nanos = 0;
    for (File thread : own.getParentFile().listFiles(it -> !it.equals(own))) {
      try {
        nanos +=
            Long.parseLong(Files.readString(thread.toPath().resolve("schedstat")).split(" ")[0]);
      } catch (IOException _) {
        // The thread has ended. The median of the rounds leaves out this distorted one.
      }
    }
    return nanos;
  }
}
