package lockd;

import static lockd.Interpreter.numbers;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.Connection;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.postgresql.PGConnection;

/** Runs examples/java. */
class ExampleTest {
  @Test
  void pausedJobCannotMarkASentMailAsFailed() throws Exception {
    mailer("enqueue", "ada").finish();
    try (Programs.Running paused = mailer("drain", "sh", "-c", "echo delivering; cat; false");
        Connection db = Database.POSTGRESQL.administrator()) {
      paused.await("delivering");
      paused.signal("STOP");
      mailer("enqueue", "bob").finish();
      assertEquals("ada\nbob\n", mailer("drain", "echo").finish());
      paused.process().getOutputStream().close();
      paused.signal("CONT");
      assertEquals(1, paused.process().waitFor());
      assertTrue(paused.output().contains("FN001"), paused.output());
      assertEquals(List.of(2L), numbers(db, "select count(*) from mails where state = 'sent'"));
    }
  }

  private static Programs.Running mailer(String... arguments) throws Exception {
    return Programs.start(
        Programs.REPOSITORY.resolve("examples/java"),
        Map.of("LOCKD_CONFIG", "" + Cell.shared().config, "JDBC_URL", Database.POSTGRESQL.url()),
        Programs.java(ManualTest.origin(Lockd.class) + ":" + ManualTest.origin(PGConnection.class)),
        "Mailer.java",
        List.of(arguments));
  }
}
