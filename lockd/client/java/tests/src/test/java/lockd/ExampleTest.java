package lockd;

import static lockd.Interpreter.numbers;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.postgresql.PGConnection;

/** Runs examples/java. */
class ExampleTest {
  private static final Path DIRECTORY = Programs.directory();

  /** A new JVM on a busy machine may need more than the default timeout for its first handshake. */
  @BeforeAll
  static void copyExampleWithLongerTimeout() throws Exception {
    String source = Files.readString(Programs.REPOSITORY.resolve("examples/java/Mailer.java"));
    String timeout = "java.time.Duration.ofSeconds(" + Programs.PATIENCE.toSeconds() + ")";
    String patient = "Lockd.builder().timeout(" + timeout + ").connect()";
    assertTrue(source.contains("Lockd.connect()"));
    Files.writeString(DIRECTORY.resolve("Mailer.java"), source.replace("Lockd.connect()", patient));
  }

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
        DIRECTORY,
        Map.of("LOCKD_CONFIG", "" + Cell.shared().config, "JDBC_URL", Database.POSTGRESQL.url()),
        Programs.java(ManualTest.origin(Lockd.class) + ":" + ManualTest.origin(PGConnection.class)),
        "Mailer.java",
        List.of(arguments));
  }
}
