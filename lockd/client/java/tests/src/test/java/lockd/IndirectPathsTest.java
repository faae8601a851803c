package lockd;

import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.sql.Blob;
import java.sql.Clob;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Types;
import java.util.List;
import javax.sql.rowset.serial.SerialBlob;
import javax.sql.rowset.serial.SerialClob;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.postgresql.jdbc.PgResultSet;

/** Tests pgjdbc's objects that a fenced data source has made before the lock. */
@SuppressWarnings("try")
class IndirectPathsTest {
  private static final String NEW_OBJECT = "select lo_from_bytea(0, 'abc')";

  private final Lockd client = Cell.shared().connect();
  private final long id = Interpreter.newRange();
  private final String name = "job/" + id;
  private final HikariDataSource pool = Database.POSTGRESQL.pool(2);
  private final Connection db = client.fence(pool).strict(false).getConnection();
  private int locks;

  IndirectPathsTest() throws Exception {}

  @AfterEach
  void close() throws SQLException {
    db.close();
    pool.close();
    client.close();
  }

  @Test
  void largeObjectIsFenced() throws Throwable {
    db.setAutoCommit(false);
    ResultSet row = firstRow(db, NEW_OBJECT);
    Blob blob = row.getBlob(1);
    assertFenced(() -> blob.setBytes(1, new byte[] {'x'}));
    Blob asObject = row.getObject(1, Blob.class);
    assertFenced(() -> asObject.truncate(2));
    Clob clob = row.getClob(1);
    assertFenced(() -> clob.truncate(1));
    db.commit();
    assertEquals("x", row.getClob(1).getSubString(1, 3));
  }

  @Test
  void streamOfALargeObjectIsFencedAndRefusedAfterALoss() throws Throwable {
    db.setAutoCommit(false);
    Blob blob = firstRow(db, NEW_OBJECT).getBlob(1);
    try (OutputStream stream = blob.setBinaryStream(1)) {
      assertFenced(() -> stream.write('x'));
    }
    assertEquals('x', blob.getBytes(1, 1)[0]);
    try (OutputStream stream = blob.setBinaryStream(1)) {
      client.simulateLoss(name + "/1");
      assertThrows(IOException.class, () -> stream.write('y'));
    }
    blob.free();
    assertThrows(SQLException.class, db::commit);
  }

  @Test
  void largeObjectAsAParameterFollowsTheTickets() throws Throwable {
    db.setAutoCommit(false);
    db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
    PreparedStatement statement = db.prepareStatement("select ?");
    assertFenced(() -> {
      statement.setBlob(1, new ByteArrayInputStream(new byte[1]));
      statement.execute();
      statement.setBlob(1, firstRow(db, NEW_OBJECT).getBlob(1));
      statement.execute();
    });
    db.commit();
  }

  @Test
  void largeObjectInSetObjectFollowsTheTickets() throws Throwable {
    db.setAutoCommit(false);
    db.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
    PreparedStatement statement = db.prepareStatement("select ?");
    List<Executable> setters =
        List.of(
            () -> statement.setObject(1, new SerialBlob(new byte[1])),
            () -> statement.setObject(1, new SerialClob(new char[] {'x'})),
            () -> statement.setObject(1, new ByteArrayInputStream(new byte[1]), Types.BLOB));
    for (Executable setter : setters) {
      assertFenced(() -> {
        setter.execute();
        statement.execute();
      });
      db.commit();
    }
  }

  @Test
  void cursorInAColumnLeadsBackToTheWrapper() throws Exception {
    db.setAutoCommit(false);
    send(db, "declare jobs cursor for select 1");
    var cursor = (ResultSet) firstRow(db, "select 'jobs'::refcursor").getObject(1);
    assertSame(db, cursor.getStatement().getConnection());
  }

  @Test
  void failedFetchPreventsTheCommit() throws Exception {
    db.setAutoCommit(false);
    try (Guard guard = client.exclusive(name).acquire();
        Statement query = db.createStatement()) {
      send(db, "insert into unguarded (id) values (" + id + ")");
      query.setFetchSize(1);
      ResultSet rows = query.executeQuery("select 1 / (2 - n) from generate_series(1, 2) n");
      assertTrue(rows.next());
      assertEquals("22012", assertThrows(SQLException.class, rows::next).getSQLState());
      assertThrows(SQLException.class, db::commit);
    }
  }

  @Test
  void gettersReturnTheDriversValuesByPositionAndByLabel() throws Exception {
    ResultSet row = firstRow(db, "select true a, 2 b, 3000000000 c, 0.5 d, 'e' e, null::int f");
    List<Object> values = List.of(true, 2, 3_000_000_000L, 0.5, "e");
    assertEquals(
        values,
        List.of(
            row.getBoolean(1), row.getInt(2), row.getLong(3), row.getDouble(4), row.getString(5)));
    assertEquals(
        values,
        List.of(
            row.getBoolean("a"),
            row.getInt("b"),
            row.getLong("c"),
            row.getDouble("d"),
            row.getString("e")));
    assertFalse(row.wasNull());
    assertTrue(row.getInt("f") == 0 && row.wasNull());
    assertFalse(row.next());
  }

  @Test
  void updatableRowIsFenced() throws Throwable {
    ResultSet row = updatableRow();
    row.updateInt("n", 1);
    assertFenced(row::updateRow);
    assertFenced(row::refreshRow);
  }

  @Test
  void updatableRowIsNotUnwrappedInAutoCommit() throws Exception {
    ResultSet row = updatableRow();
    try (Guard guard = client.exclusive(name).acquire()) {
      var error = assertThrows(SQLException.class, () -> row.unwrap(PgResultSet.class));
      assertEquals(SqlErrors.CANNOT_FENCE, error.getSQLState());
      firstRow(db, "select 1").unwrap(PgResultSet.class);
    }
  }

  private void assertFenced(Executable work) throws Throwable {
    // An open transaction keeps its locks, so each call needs a new one.
    try (Guard guard = client.exclusive(name + "/" + ++locks).acquire()) {
      work.execute();
      assertEquals(1, guard.fencedTransactions());
    }
  }

  private ResultSet updatableRow() throws SQLException {
    send(db, "insert into unguarded (id) values (" + id + ")");
    ResultSet rows =
        db.createStatement(ResultSet.TYPE_SCROLL_INSENSITIVE, ResultSet.CONCUR_UPDATABLE)
            .executeQuery("select id, n from unguarded where id = " + id);
    rows.next();
    return rows;
  }

  private static ResultSet firstRow(Connection db, String query) throws SQLException {
    ResultSet rows = db.createStatement().executeQuery(query);
    rows.next();
    return rows;
  }
}
