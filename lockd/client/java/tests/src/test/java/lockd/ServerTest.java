package lockd;

import static lockd.Interpreter.numbers;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import javax.sql.DataSource;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/**
 * Runs a web server with a pool of three, with and without lockd. Each request writes a row itself,
 * one through a batching writer that the first request starts, and one that it does not await.
 */
@SuppressWarnings("try")
class ServerTest {
  private static final int REQUESTS = 90;
  private static final int ROWS_PER_REQUEST = 3;

  @ParameterizedTest
  @EnumSource(Database.class)
  void serverStoresTheSameRowsWithAndWithoutLockd(Database database) throws Exception {
    try (Lockd client = Cell.shared().connect();
        HikariDataSource pool = database.pool(3);
        HikariDataSource direct = database.pool(3)) {
      direct.setJdbcUrl(database.url(database.direct));
      List<Long> expected = new Server(null, direct).run();
      Server server = new Server(client, client.fence(pool));
      assertEquals(REQUESTS * ROWS_PER_REQUEST, expected.size());
      assertEquals(expected, client.withoutLocks(server::run));
      assertTrue(server.fenced.get() >= REQUESTS / 2);
    }
  }

  private static final class Server {
    /** The client, or null without lockd. */
    private final Lockd client;

    private final DataSource source;
    private final long base = Interpreter.newRange();
    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final List<Future<?>> background = new CopyOnWriteArrayList<>();
    private final BlockingQueue<Long> queue = new LinkedBlockingQueue<>();
    private final AtomicBoolean hasWriter = new AtomicBoolean();
    private final AtomicLong fenced = new AtomicLong();

    Server(Lockd client, DataSource source) {
      this.client = client;
      this.source = source;
    }

    /** Serves all requests, and returns the stored rows. */
    List<Long> run() throws Exception {
      var address = new InetSocketAddress(InetAddress.getLoopbackAddress(), 0);
      HttpServer http = HttpServer.create(address, REQUESTS);
      ExecutorService browsers = Executors.newFixedThreadPool(6);
      try {
        http.createContext(
            "/",
            client == null
                ? this::handle
                : exchange -> client.withoutLocks(() -> handle(exchange)));
        http.setExecutor(threads);
        http.start();
        // The first request has a lock, so the writer inherits one.
        assertEquals(204, request(http, 0));
        List<Callable<Integer>> requests = new ArrayList<>();
        for (int i = 1; i < REQUESTS; i++) {
          int number = i;
          requests.add(() -> request(http, number));
        }
        for (Future<Integer> status : browsers.invokeAll(requests)) {
          assertEquals(204, status.get());
        }
        for (Future<?> task : background) {
          task.get();
        }
      } finally {
        http.stop(0);
        browsers.shutdownNow();
        threads.shutdownNow();
      }
      try (Connection db = source.getConnection()) {
        String sql =
            "select id - %1$d from unguarded where id - %1$d between 0 and 999 order by id";
        return numbers(db, sql.formatted(base));
      }
    }

    private static int request(HttpServer http, int number) throws IOException {
      URI uri = URI.create("http://127.0.0.1:" + http.getAddress().getPort() + "/" + number);
      return ((HttpURLConnection) uri.toURL().openConnection()).getResponseCode();
    }

    private void handle(HttpExchange exchange) throws IOException {
      long number = Long.parseLong(exchange.getRequestURI().getPath().substring(1));
      long row = number * ROWS_PER_REQUEST;
      boolean locks = client != null && number % 2 == 0;
      String lock = "job/" + base + "/" + number % 3;
      try (Guard guard = locks ? client.exclusive(lock).acquire() : null) {
        insert(List.of(row));
        queue.add(row + 1);
        if (!hasWriter.getAndSet(true)) {
          start(this::writeBatches);
        }
        start(() -> insert(List.of(row + 2)));
        fenced.addAndGet(locks ? guard.fencedTransactions() : 0);
      } catch (InterruptedException | SQLException e) {
        throw new IOException(e);
      }
      exchange.sendResponseHeaders(204, -1);
      exchange.close();
    }

    private <T> void start(Callable<T> task) {
      background.add(threads.submit(client == null ? task : client.inherit(task)));
    }

    private Void writeBatches() throws Exception {
      for (int written = 0; written < REQUESTS; ) {
        List<Long> batch = new ArrayList<>(List.of(queue.take()));
        queue.drainTo(batch);
        written += insert(batch);
      }
      return null;
    }

    private int insert(List<Long> rows) throws SQLException {
      try (Connection db = source.getConnection();
          PreparedStatement insert = db.prepareStatement("insert into unguarded (id) values (?)")) {
        for (long row : rows) {
          insert.setLong(1, base + row);
          insert.addBatch();
        }
        return insert.executeBatch().length;
      }
    }
  }
}
