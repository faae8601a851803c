import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import lockd.LockLostException;
import lockd.Lockd;
import org.postgresql.ds.PGSimpleDataSource;

/** A mail queue that requests fill without a lock, and that a job drains under one. */
public class Mailer {
  public static void main(String[] args) throws Exception {
    if (args.length < 2 || !List.of("enqueue", "drain").contains(args[0])) {
      System.err.println("usage: Mailer enqueue ADDRESS.. | Mailer drain COMMAND..");
      System.exit(2);
    }
    List<String> rest = List.of(args).subList(1, args.length);
    var pool = new PGSimpleDataSource();
    pool.setUrl(System.getenv("JDBC_URL"));

    try (var client = Lockd.connect()) {
      DataSource database = client.fence(pool);
      if (args[0].equals("enqueue")) {
        client.withoutLocks(() -> enqueue(database, rest));
      } else {
        boolean isDrained = false;
        try (var _ = client.exclusive("send-mail").acquire()) {
          drain(database, rest);
          isDrained = true;
        } catch (LockLostException e) {
          if (!isDrained) {
            throw e;
          }
          // The fenced commits stand, so the job has succeeded.
          System.err.println("drained, but the release failed: " + e.getMessage());
        }
      }
    }
  }

  // The code below knows nothing of lockd.

  static void enqueue(DataSource database, List<String> addresses) throws SQLException {
    update(
        database,
        "CREATE TABLE IF NOT EXISTS mails (id serial PRIMARY KEY, address text, state text)");
    for (String address : addresses) {
      update(database, "INSERT INTO mails (address, state) VALUES (?, 'queued')", address);
    }
  }

  static void drain(DataSource database, List<String> sender) throws Exception {
    String queued = "SELECT id, address FROM mails WHERE state = 'queued' ORDER BY id";
    try (Connection db = database.getConnection();
        var mails = db.createStatement().executeQuery(queued)) {
      while (mails.next()) {
        List<String> command = new ArrayList<>(sender);
        command.add(mails.getString("address"));
        boolean isSent = new ProcessBuilder(command).inheritIO().start().waitFor() == 0;
        String state = isSent ? "sent" : "failed";
        update(database, "UPDATE mails SET state = ? WHERE id = ?", state, mails.getInt("id"));
      }
    }
  }

  static void update(DataSource database, String sql, Object... values) throws SQLException {
    try (Connection db = database.getConnection();
        var statement = db.prepareStatement(sql)) {
      for (int i = 0; i < values.length; i++) {
        statement.setObject(i + 1, values[i]);
      }
      statement.executeUpdate();
    }
  }
}
