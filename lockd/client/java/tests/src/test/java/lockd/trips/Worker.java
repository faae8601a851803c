package lockd.trips;

import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.HashMap;
import javax.sql.DataSource;
import lockd.Guard;
import lockd.Lockd;

/** A worker for {@code loadtest trips}, whose contract is in loadtest/README.md. */
public final class Worker {
  private static final String LOCK = "orders/java";

  private Worker() {}

  public static void main(String[] arguments) throws Exception {
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    var pools = new HashMap<String, DataSource>();
    try (Lockd client = Lockd.builder().config(Path.of(arguments[0])).connect()) {
      Guard guard = client.exclusive(LOCK).acquire();
      System.out.println(
          "postgres:java postgres:java-auto-commit mariadb:java mariadb:java-auto-commit");
      for (String line = input.readLine(); line != null; line = input.readLine()) {
        String[] words = line.split(" ");
        if (words[0].equals("relock")) {
          guard.close();
          guard = client.exclusive(LOCK).acquire();
        } else {
          boolean isFenced = words[0].equals("fenced");
          DataSource pool =
              pools.computeIfAbsent(
                  words[2], url -> isFenced ? client.fence(open(url)) : open(url));
          write(pool, isFenced ? "orders" : "plain_orders", words[1].equals("java"));
        }
        System.out.println("done");
      }
    }
  }

  private static DataSource open(String url) {
    URI uri = URI.create(url.replace("mysql:", "mariadb:"));
    String[] login = uri.getUserInfo().split(":");
    var pool = new HikariDataSource();
    pool.setJdbcUrl("jdbc:" + uri.toString().replace(uri.getUserInfo() + "@", ""));
    if (uri.getScheme().equals("mariadb")) {
      pool.addDataSourceProperty("sslMode", "disable");
    }
    pool.setUsername(login[0]);
    pool.setPassword(login[1]);
    pool.setMaximumPoolSize(1);
    return pool;
  }

  /** Turns auto-commit off and on again around a transaction, as Spring does. */
  private static void write(DataSource pool, String table, boolean inTransaction)
      throws SQLException {
    try (Connection connection = pool.getConnection()) {
      if (inTransaction) {
        connection.setAutoCommit(false);
      }
      String sql = "UPDATE " + table + " SET state = ? WHERE id = 1";
      try (PreparedStatement update = connection.prepareStatement(sql)) {
        update.setString(1, Long.toString(System.nanoTime()));
        update.executeUpdate();
      }
      if (inTransaction) {
        connection.commit();
        connection.setAutoCommit(true);
      }
    }
  }
}
