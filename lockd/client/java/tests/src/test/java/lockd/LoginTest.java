package lockd;

import static lockd.Interpreter.numbers;
import static lockd.Interpreter.send;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/** Tests {@link Guard#login}. */
class LoginTest {
  private static final Map<String, String> ERRORS =
      Map.of(
          "shared", "shared lock",
          "unreadable", "cannot find the user",
          "no-user", "names no user",
          "too-long", "more than 96 bytes");

  private final Lockd client = Cell.shared().connect();
  private final String name = "login-" + Database.newOrder();

  LoginTest() throws Exception {}

  @AfterEach
  void close() {
    client.close();
  }

  @Test
  void sharedVectorsHaveTheirResults() throws Exception {
    List<Grant> grants = new ArrayList<>();
    List<String> permits = new ArrayList<>();
    String value = null;
    int results = 0;
    for (String line :
        Files.readAllLines(Programs.REPOSITORY.resolve("lockd/client/contract/logins.txt"))) {
      String[] words = line.split(" ", 2);
      String text = words.length > 1 ? words[1] : "";
      String input = value;
      switch (words[0]) {
        case "locks" -> readLocks(text, grants, permits);
        case "value" -> value = text;
        case "login" -> assertEquals(text, Login.of(grants, permits::contains, input));
        case "error" -> {
          String message =
              assertThrows(
                      RuntimeException.class,
                      () -> Login.of(grants, permits::contains, input),
                      input)
                  .getMessage();
          assertTrue(message.contains(ERRORS.get(text)), input + ": " + message);
          assertFalse(message.contains("s3c"), message);
        }
        default -> assertTrue(line.isEmpty() || line.startsWith("#"), line);
      }
      results += words[0].matches("login|error") ? 1 : 0;
    }
    assertTrue(results > 1);
  }

  @Test
  void loginNamesEachLockAndAPermitsSlot() throws Exception {
    var locks = List.of(client.exclusive(name), client.semaphore(name + "/s", 2));
    try (Guard guard = client.allOf(locks).acquire()) {
      Grant permit = guard.grants().get(1);
      String expected = "lk~%d~%s~lk~%d~%2$s.2Fs.23%d~app";
      assertEquals(
          expected.formatted(guard.token(), name, permit.token(), permit.slot()),
          guard.login("app"));
    }
  }

  @Test
  void loginOrTicketMakesTheOutcomeUnknown() throws Exception {
    for (Consumer<Guard> use : List.<Consumer<Guard>>of(it -> it.login("app"), Guard::tickets)) {
      Guard guard = client.exclusive(name).acquire();
      use.accept(guard);
      client.simulateLoss(name);
      var inTask = assertThrows(LockLostException.class, () -> guard.call(() -> null));
      assertEquals(Outcome.UNKNOWN, inTask.outcome());
      assertEquals(Outcome.UNKNOWN, assertThrows(LockLostException.class, guard::close).outcome());
    }
  }

  @ParameterizedTest
  @EnumSource(Database.class)
  void gatewayFencesABareConnectionByItsLogin(Database database) throws Exception {
    String url = database.url().replace("user=app", "user=importer");
    long base = Interpreter.newRange();
    String insert = "insert into unguarded (id) values (" + base + " + %d)";
    Guard first = client.exclusive(name + "/ü").acquire();
    try (Connection stale = DriverManager.getConnection(first.login(url))) {
      send(stale, insert.formatted(1));
      client.simulateLoss(first.name());
      try (Guard next = client.exclusive(first.name()).acquire();
          Connection db = DriverManager.getConnection(next.login(url))) {
        send(db, insert.formatted(2));
        assertThrows(SQLException.class, () -> send(stale, insert.formatted(3)));
        assertThrows(SQLException.class, () -> DriverManager.getConnection(first.login(url)));
        String rows = "select id - %1$d from unguarded where id - %1$d between 0 and 9 order by id";
        assertEquals(List.of(1L, 2L), numbers(db, rows.formatted(base)));
      }
    }
  }

  private static void readLocks(String text, List<Grant> grants, List<String> permits) {
    grants.clear();
    permits.clear();
    for (String lock : text.split(" ")) {
      String[] parts = lock.split(":");
      boolean isShared = lock.endsWith(":shared");
      int slot = 0;
      if (parts.length > 2 && !isShared) {
        slot = Integer.parseInt(parts[2]);
        permits.add(parts[1]);
      }
      grants.add(new Grant(parts[1], isShared, Long.parseLong(parts[0]), slot, ""));
    }
  }
}
