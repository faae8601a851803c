package lockd;

import static lockd.Database.append;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.List;
import java.util.Map;
import lockd.app.Shop;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class SpringBootTest {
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

  private static void proceed(Programs.Running shop) throws IOException {
    shop.process().getOutputStream().write('\n');
    shop.process().getOutputStream().flush();
  }
}
