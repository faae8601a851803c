package lockd;

import static lockd.Programs.program;
import static lockd.Programs.run;

import com.zaxxer.hikari.HikariDataSource;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * A database behind a gateway of the shared cell, started at its first use. The table {@code
 * writes} is a ledger, whose rows with id N need the lock {@code orders/N}. The table {@code
 * contract} needs any lock {@code contract/..}, and {@code unguarded} and the ledger {@code
 * plain_writes} need none. The user {@code importer} can only log in with a lock.
 */
enum Database {
  POSTGRESQL {
    @Override
    String serve(Path directory) throws Exception {
      Path programs = Path.of(run("sh", "-c", "command -v postgres || true").strip());
      if (programs.isAbsolute()) {
        programs = programs.toRealPath().getParent();
      } else {
        // Debian keeps the PostgreSQL server's programs out of the PATH.
        try (Stream<Path> versions = Files.list(Path.of("/usr/lib/postgresql"))) {
          programs = versions.max(Comparator.naturalOrder()).orElseThrow().resolve("bin");
        }
      }
      Path data = directory.resolve("data");
      run(
          AS_USER,
          programs.resolve("initdb"),
          "-D",
          data,
          "-A",
          "trust",
          "-U",
          "postgres",
          "--no-sync");
      Programs.startDatabase(
              AS_USER,
              programs.resolve("postgres"),
              "-D",
              data,
              "-p",
              direct,
              "-k",
              directory,
              "--deadlock-timeout=10ms",
              "-F")
          .await("ready to accept");
      String sql =
          """
          create role app login;
          create table orders (id bigint primary key, shipped boolean);
          insert into orders values (42, false);
          create table writes (
            n bigint generated always as identity primary key, id int, token bigint);
          create table plain_writes (like writes including all);
          create table contract (id bigint primary key);
          create table unguarded (id bigint primary key, n int);
          grant select, insert, update on orders, writes, plain_writes, contract, unguarded to app;
          grant create on schema public to app;
          create role importer login;
          grant select, insert on unguarded to importer;
          """;
      run(programs.resolve("psql"), "-h", "127.0.0.1", "-p", direct, "-U", "postgres", "-c", sql);
      return "postgres://postgres@127.0.0.1:" + direct + "/postgres";
    }

    @Override
    String upstream() {
      return "[postgres]\nurl = \"postgres://gateway:secret@127.0.0.1:" + direct + "/postgres\"\n";
    }

    @Override
    String url(int port) {
      return "jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=app";
    }
  },

  MARIADB {
    @Override
    String serve(Path directory) throws Exception {
      var files =
          List.of("--no-defaults", "--datadir=" + directory + "/data", "--tmpdir=" + directory);
      String socket = "--socket=" + directory.resolve("socket");
      run(
          AS_USER,
          "mariadb-install-db",
          files,
          "--auth-root-authentication-method=normal",
          "--skip-test-db");
      String server = run("sh", "-c", "command -v mariadbd || echo /usr/sbin/mariadbd").strip();
      Programs.startDatabase(
              AS_USER,
              server,
              files,
              socket,
              "--bind-address=127.0.0.1",
              "--port=" + direct,
              "--innodb-flush-log-at-trx-commit=0")
          .await("ready for connections");
      String sql =
          """
          create database shop;
          create table shop.orders (id bigint primary key, shipped boolean);
          create table shop.writes (n bigint auto_increment primary key, id int, token bigint);
          create table shop.plain_writes like shop.writes;
          create table shop.contract (id bigint primary key);
          create table shop.unguarded (id bigint primary key, n int);
          create user app@'%';
          grant select, insert, update, delete, create, alter, index, execute on shop.* to app@'%';
          create user importer@'%';
          grant select, insert on shop.* to importer@'%';
          """;
      run("mariadb", "--no-defaults", socket, "-u", "root", "-e", sql);
      return "mysql://root@127.0.0.1:" + direct;
    }

    @Override
    String upstream() {
      return "[mysql]\nurl = \"mysql://gateway:secret@127.0.0.1:" + direct + "/shop\"\n";
    }

    @Override
    String url(int port) {
      return "jdbc:mariadb://127.0.0.1:" + port + "/shop?user=app&sslMode=disable";
    }
  };

  /** Databases refuse to run as root. */
  static final List<String> AS_USER =
      System.getProperty("user.name").equals("root")
          ? List.of("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
          : List.of();

  private static final AtomicInteger ORDERS = new AtomicInteger(100);

  int direct;
  private int gateway;

  /** Starts the server, and returns its administrator's URL. */
  abstract String serve(Path directory) throws Exception;

  /** Returns the server's section of the gateway's configuration. */
  abstract String upstream();

  abstract String url(int port);

  /** Returns the URL of the gateway. */
  synchronized String url() throws Exception {
    if (gateway == 0) {
      gateway = start();
    }
    return url(gateway);
  }

  HikariDataSource pool(int size) throws Exception {
    HikariDataSource pool = new HikariDataSource();
    pool.setJdbcUrl(url());
    pool.setMaximumPoolSize(size);
    pool.setConnectionTimeout(Programs.PATIENCE.toMillis());
    return pool;
  }

  /** Connects to the server itself, as its administrator. */
  Connection administrator() throws Exception {
    url();
    String user = this == POSTGRESQL ? "postgres" : "root";
    return DriverManager.getConnection(url(direct).replace("user=app", "user=" + user));
  }

  /** Returns the committed tokens of an order, in the order in which they were written. */
  List<Long> ledger(int order) throws SQLException {
    return ledger("writes", order);
  }

  List<Long> ledger(String table, int order) throws SQLException {
    try (Connection connection = DriverManager.getConnection(url(direct))) {
      String sql = "select token from " + table + " where id = " + order + " order by n";
      ResultSet rows = connection.createStatement().executeQuery(sql);
      List<Long> tokens = new ArrayList<>();
      while (rows.next()) {
        tokens.add(rows.getLong(1));
      }
      return tokens;
    }
  }

  /** Returns the id of an order that no other test uses. */
  static int newOrder() {
    return ORDERS.incrementAndGet();
  }

  static void append(Connection connection, int order, long token) throws SQLException {
    append(connection, "writes", order, token);
  }

  static void append(Connection connection, String table, int order, long token)
      throws SQLException {
    try (PreparedStatement insert =
        connection.prepareStatement("insert into " + table + " (id, token) values (?, ?)")) {
      insert.setInt(1, order);
      insert.setLong(2, token);
      insert.executeUpdate();
    }
  }

  static void append(DataSource source, int order, long token) throws SQLException {
    try (Connection connection = source.getConnection()) {
      append(connection, order, token);
    }
  }

  private int start() throws Exception {
    Path directory = Programs.directory();
    if (!AS_USER.isEmpty()) {
      run("chown", "65534", directory);
    }
    direct = Ports.free();
    String admin = serve(directory);
    String text =
        """
        listen = "127.0.0.1:0"
        %1$s
        fenced_users = ["importer"]
        [[guard]]
        table = "%2$sorders"
        lock = "orders/%%"
        [[guard]]
        table = "%2$swrites"
        lock = "orders/{id}"
        [[guard]]
        table = "%2$scontract"
        lock = "contract/%%"
        [cell]
        client_config = "%3$s/gateway/client.toml"
        """
            .formatted(upstream(), this == POSTGRESQL ? "public." : "", Cell.shared().directory);
    Path config = Files.writeString(directory.resolve("gateway.toml"), text);
    run(program("gateway"), "install", "--backups-prepared", "--config", config, "--admin", admin);
    String ready = "listening on 127.0.0.1:";
    String output = Programs.start(program("gateway"), "serve", "--config", config).await(ready);
    return Integer.parseInt(output.split(ready)[1].split("\\D")[0]);
  }
}
