package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import lockd.Interpreter.Result;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.EnumSource;

/** Checks the contract of fenced work, as lockd/client/contract/README.md describes. */
class ContractTest {
  private static final Path CONTRACT = Programs.REPOSITORY.resolve("lockd/client/contract");
  private static final String FIRST = System.getenv().getOrDefault("CONTRACT_FIRST", "0");
  private static final String COUNT = System.getenv().getOrDefault("CONTRACT_PROGRAMS", "100");

  /** The number of programs that run at a time. */
  private static final int WORKERS = 3;

  private final List<String> differences = new CopyOnWriteArrayList<>();
  private final AtomicInteger refused = new AtomicInteger();

  @ParameterizedTest
  @CsvSource({"POSTGRESQL, false", "POSTGRESQL, true", "MARIADB, false", "MARIADB, true"})
  void scenariosHaveTheirExpectedResults(Database database, boolean isSpied) throws Exception {
    try (Interpreter interpreter = new Interpreter(database, isSpied)) {
      for (String[] row : scenarios("scenarios.txt", database)) {
        Result result = interpreter.run(row[2], true);
        if (!accepts(row[3], List.of(result.ending()))
            || !accepts(row[4], result.records())
            || !accepts(row[5], result.rows())) {
          differences.add(row[0] + ": " + result);
        }
      }
    }
    assertEquals("", String.join("\n", differences));
  }

  @ParameterizedTest
  @EnumSource(Database.class)
  @Timeout(value = 2, unit = TimeUnit.HOURS)
  void randomProgramsHaveTheSameResultsAsWithoutLockd(Database database) throws Exception {
    Queue<String> left = new ConcurrentLinkedQueue<>(programs(COUNT));
    Callable<Void> work =
        () -> {
          try (Interpreter plain = new Interpreter(database, false);
              Interpreter spied = new Interpreter(database, true)) {
            for (String line = left.poll(); line != null; line = left.poll()) {
              compare(Long.parseLong(line.split(" ")[0]) % 2 == 0 ? plain : spied, line);
            }
          }
          return null;
        };
    for (Future<?> worker : Stream.generate(() -> Programs.spawn(work)).limit(WORKERS).toList()) {
      worker.get();
    }
    System.out.printf(
        "%s: %s programs, %d differences, %s commits refused after the server's rollback%n",
        database, COUNT, differences.size(), refused);
    assertEquals("", String.join("\n", differences));
  }

  static List<String[]> scenarios(String file, Database database) throws Exception {
    List<String> servers = List.of("both", database == Database.MARIADB ? "mariadb" : "postgres");
    List<String[]> rows =
        Files.readAllLines(CONTRACT.resolve(file)).stream()
            .filter(line -> !line.isBlank() && !line.startsWith("#"))
            .map(line -> line.split(" \\| "))
            .filter(row -> servers.contains(row[1]))
            .toList();
    assertTrue(rows.size() > 1);
    return rows;
  }

  static List<String> programs(String count, String... options) throws Exception {
    Path generator = CONTRACT.resolve("programs.py");
    List<String> programs =
        Programs.run("python3", generator, List.of(options), "--first", FIRST, "--count", count)
            .lines()
            .toList();
    assertEquals(Integer.parseInt(count), programs.size());
    return programs;
  }

  private void compare(Interpreter interpreter, String line) throws Exception {
    String program = line.split(" \\| ")[1];
    Result direct = interpreter.run(program, false);
    Result fenced = interpreter.run(program, true);
    // The direct run may lose rows without an error, so equal results are not enough.
    boolean hasAllRows = fenced.rows().containsAll(fenced.acknowledged());
    if (!hasAllRows || !fenced.equals(direct) && !isRefusedAfterAbort(direct, fenced)) {
      differences.add(line + "\n  direct: " + direct + "\n  fenced: " + fenced);
    } else if (!fenced.equals(direct)) {
      refused.incrementAndGet();
    }
  }

  /** Returns whether the fenced run has stopped at a commit that would have lost rows silently. */
  private static boolean isRefusedAfterAbort(Result direct, Result fenced) {
    List<List<Long>> commits = fenced.commits();
    List<Long> rows =
        new ArrayList<>(commits.isEmpty() ? List.of() : commits.get(commits.size() - 1));
    rows.addAll(fenced.unrelated());
    return fenced.wasAborted()
        && fenced.ending().equals("rolled-back")
        && fenced.rows().equals(rows)
        && startsWith(direct.commits(), commits)
        && startsWith(direct.records(), fenced.records());
  }

  private static boolean startsWith(List<?> whole, List<?> start) {
    return whole.size() >= start.size() && whole.subList(0, start.size()).equals(start);
  }

  static boolean accepts(String expected, List<?> actual) {
    String text = actual.stream().map(String::valueOf).collect(Collectors.joining(","));
    return expected.equals("*")
        || Arrays.asList(expected.split("/")).contains(text.isEmpty() ? "-" : text);
  }
}
