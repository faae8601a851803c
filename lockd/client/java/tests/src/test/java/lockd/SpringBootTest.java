package lockd;

import static lockd.Database.append;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.URI;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.LongStream;
import lockd.app.Shop;
import lockd.web.WebShop;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class SpringBootTest {
  private static final int REQUESTS = 300;
  private static final int BROWSERS = 8;

  /** Every so many requests, one takes a lock. */
  private static final int LOCKED_EVERY = 3;

  @Test
  void webServiceServesAllUnlockedRequestsBesideLockedOnes() throws Exception {
    Cell cell = Cell.shared();
    Database database = Database.POSTGRESQL;
    int order = Database.newOrder();
    long base = Interpreter.newRange();
    ExecutorService browsers = Executors.newFixedThreadPool(BROWSERS);
    try (Connection db = database.administrator();
        Programs.Running shop =
            Programs.start(
                cell.directory,
                Map.of("LOCKD_CONFIG", cell.config.toString()),
                Programs.java(System.getProperty("java.class.path")),
                WebShop.class.getName(),
                "--server.address=127.0.0.1",
                "--server.port=0",
                "--spring.datasource.url=" + database.url())) {
      String port = shop.await(" is ready").replaceAll("(?s).*port (\\d+) is ready.*", "$1");
      assertEquals(500, get(port, "/forgetful/" + (base + 2 * REQUESTS)));
      List<Callable<Integer>> requests = new ArrayList<>();
      for (int i = 0; i < REQUESTS; i++) {
        long row = base + 2 * i;
        String path = i % LOCKED_EVERY == 0 ? "/locked/" + row + "/" + order : "/unlocked/" + row;
        requests.add(() -> get(port, path));
      }
      for (Future<Integer> status : browsers.invokeAll(requests)) {
        assertEquals(200, status.get(), shop.output());
      }
      String rows = "select id - %1$d from unguarded where id - %1$d between 0 and 999 order by id";
      List<Long> expected = LongStream.range(0, 2 * REQUESTS).boxed().toList();
      Programs.until(() -> Interpreter.numbers(db, rows.formatted(base)).equals(expected));
      assertEquals(REQUESTS / LOCKED_EVERY, database.ledger(order).size());
      shop.await("the schedule has read 2");
    } finally {
      browsers.shutdownNow();
    }
  }

  @ParameterizedTest
  @CsvSource({"default, TransactionInterceptor", "transaction-first, LockingInterceptor"})
  void taskThatIsPausedPastItsLeaseCannotWrite(String profile, String innermost) throws Exception {
    Cell cell = Cell.shared();
    Database database = Database.POSTGRESQL;
    int order = Database.newOrder();
    try (Lockd successor = cell.connect();
        FencedDataSource fenced = successor.fence(database.pool(1));
        Programs.Running shop =
            Programs.start(
                cell.directory,
                Map.of("LOCKD_CONFIG", cell.config.toString()),
                Programs.java(System.getProperty("java.class.path")),
                Shop.class.getName(),
                "--spring.profiles.active=" + profile,
                "--spring.datasource.url=" + database.url(),
                "--spring.datasource.hikari.pool-name=configured",
                "--spring.main.web-application-type=none",
                "--order=" + order)) {
      assertTrue(shop.await("run 1 waits").contains("inside " + innermost));
      assertTrue(shop.await("the pool is ").contains("the pool is configured"));
      proceed(shop);
      shop.await("run 2 waits");
      assertEquals(List.of(1L, 1L), database.ledger(order));

      shop.signal("STOP");
      try (Guard guard = successor.exclusive("orders/" + order).acquire()) {
        append(fenced, order, 100);
        proceed(shop);
        shop.signal("CONT");
        String output = shop.await("failed:");
        assertTrue(output.contains("failed: Optional[STALE]"), output);
        guard.check();
      }

      shop.await("run 3 waits");
      proceed(shop);
      shop.await("run 4 waits");
      assertEquals(List.of(1L, 1L, 100L, 3L, 3L), database.ledger(order));
    }
  }

  private static int get(String port, String path) throws IOException {
    URI uri = URI.create("http://127.0.0.1:" + port + path);
    return ((HttpURLConnection) uri.toURL().openConnection()).getResponseCode();
  }

  private static void proceed(Programs.Running shop) throws IOException {
    shop.process().getOutputStream().write('\n');
    shop.process().getOutputStream().flush();
  }
}
