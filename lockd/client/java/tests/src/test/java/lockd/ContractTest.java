package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Queue;
import java.util.Random;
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

  /** The only row of scenarios.txt that does not hold for MariaDB too. */
  private static final String POSTGRESQL_ONLY = "caught error has aborted the transaction";

  private final List<String> differences = new CopyOnWriteArrayList<>();
  private final AtomicInteger refused = new AtomicInteger();

  @ParameterizedTest
  @CsvSource({"POSTGRESQL, false", "POSTGRESQL, true", "MARIADB, false", "MARIADB, true"})
  void scenariosHaveTheirExpectedResults(Database database, boolean isSpied) throws Exception {
    try (Interpreter interpreter = new Interpreter(database, isSpied)) {
      for (String[] row : jdbcScenarios(database)) {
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
    return scenarios(CONTRACT.resolve(file), database);
  }

  private static List<String[]> scenarios(Path file, Database database) throws Exception {
    List<String> servers = List.of("both", database == Database.MARIADB ? "mariadb" : "postgres");
    List<String[]> rows =
        Files.readAllLines(file).stream()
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

  /**
   * Returns the shared table for either server. A JDBC transaction may end in any step, so the rows
   * with such a step come from this module's own table.
   */
  private static List<String[]> jdbcScenarios(Database database) throws Exception {
    List<String[]> rows = new ArrayList<>(scenarios("scenarios.txt", Database.POSTGRESQL));
    rows.removeIf(row -> row[2].contains("commit") || row[2].contains("rollback"));
    rows.removeIf(row -> database == Database.MARIADB && row[0].equals(POSTGRESQL_ONLY));
    rows.addAll(scenarios(Path.of("src/test/resources/jdbc-scenarios.txt"), database));
    return rows;
  }

  /** Adds the steps {@code commit} and {@code rollback} after some of the outermost steps. */
  private static String withOwnEndings(String program, Random random) {
    if (program.equals("-")) {
      return program;
    }
    List<String> steps = new ArrayList<>();
    int depth = 0;
    for (String step : program.split(" ")) {
      steps.add(step);
      depth += step.endsWith("(") ? 1 : step.equals(")") ? -1 : 0;
      if (depth == 0 && random.nextInt(10) == 0) {
        steps.add(random.nextInt(3) == 0 ? "rollback" : "commit");
      }
    }
    return String.join(" ", steps);
  }

  private void compare(Interpreter interpreter, String line) throws Exception {
    String[] columns = line.split(" \\| ");
    String program = withOwnEndings(columns[1], new Random(Long.parseLong(columns[0])));
    Result direct = interpreter.run(program, false);
    Result fenced = interpreter.run(program, true);
    // The direct run may lose rows without an error, so equal results are not enough.
    boolean hasAllRows = fenced.rows().containsAll(fenced.acknowledged());
    if (!hasAllRows || !fenced.equals(direct) && !isRefusedAfterAbort(direct, fenced)) {
      differences.add(
          columns[0] + " | " + program + "\n  direct: " + direct + "\n  fenced: " + fenced);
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
