package lockd;

import static lockd.Database.append;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.transaction.support.TransactionTemplate;

/** A transaction that a manager commits after the connection's close loses no write in silence. */
@ParameterizedClass
@EnumSource(Database.class)
class ManagedTest {
  private final Lockd client = Cell.shared().connect();
  private final int order = Database.newOrder();
  private final LockRequest lock = client.exclusive("orders/" + order);
  private final Database database;
  private final HikariDataSource pool;

  ManagedTest(Database database) throws Exception {
    this.database = database;
    this.pool = database.pool(1);
  }

  @AfterEach
  void close() {
    pool.close();
    client.close();
  }

  @Test
  void recognizedConnectionIsRefusedWithTheRemedy() throws Exception {
    try (var _ = lock.acquire()) {
      DataSource fenced = client.fence(new TransactionAwareDataSourceProxy(pool));
      var error = assertThrows(IllegalStateException.class, () -> ship(pool, fenced));
      assertTrue(error.getMessage().contains("the manager itself"), error.getMessage());
      // The same source works outside the manager's transactions, and for a manager above it.
      append(fenced, order, 1);
      ship(fenced, new TransactionAwareDataSourceProxy(fenced));
      assertEquals(List.of(1L, 2L), database.ledger(order));
    }
  }

  @Test
  void commitOfAnUnknownManagerFails() throws Exception {
    try (var _ = lock.acquire()) {
      DataSource unknown = new DelegatingDataSource(new TransactionAwareDataSourceProxy(pool));
      assertThrows(RuntimeException.class, () -> ship(pool, client.fence(unknown)));
      assertEquals(List.of(), database.ledger(order));
    }
  }

  @Test
  void closeKeepsTheSessionOnlyAfterReads() throws Exception {
    try (var _ = lock.acquire()) {
      for (boolean writes : List.of(false, true)) {
        Connection physical;
        try (Connection plain = pool.getConnection()) {
          physical = plain.unwrap(Connection.class);
        }
        try (Connection db = client.fence(pool).getConnection()) {
          db.setAutoCommit(false);
          db.createStatement().execute("select count(*) from orders");
          if (writes) {
            append(db, order, 1);
          }
        }
        assertEquals(writes, physical.isClosed());
      }
      assertEquals(List.of(), database.ledger(order));
      append(client.fence(pool), order, 2);
    }
  }

  @Test
  void healthCheckNeedsNoLock() throws Exception {
    JdbcTemplate jdbc = new JdbcTemplate(client.fence(pool));
    assertEquals(1, jdbc.queryForObject("SELECT 1", Integer.class));
    assertThrows(RuntimeException.class, () -> jdbc.execute("select 1 from orders"));
  }

  /** Appends to the ledger through one data source, in a transaction of another one's manager. */
  private void ship(DataSource managed, DataSource used) {
    new TransactionTemplate(new DataSourceTransactionManager(managed))
        .executeWithoutResult(_ -> {
          try {
            append(used, order, 2);
          } catch (SQLException e) {
            throw new IllegalStateException(e);
          }
        });
  }
}
