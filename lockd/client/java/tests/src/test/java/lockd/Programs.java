package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;

/** Starts the programs that tests need, and removes them and their files when the JVM exits. */
final class Programs {
  /** Tests run in their module's directory. */
  static final Path REPOSITORY = Path.of("../../../..").toAbsolutePath().normalize();

  static final Duration PATIENCE = Duration.ofSeconds(120);

  private static final Deque<Running> RUNNING = new ConcurrentLinkedDeque<>();
  private static final Deque<Running> DATABASES = new ConcurrentLinkedDeque<>();
  private static final Deque<Path> DIRECTORIES = new ConcurrentLinkedDeque<>();

  static {
    Runtime.getRuntime().addShutdownHook(new Thread(Programs::cleanUp));
  }

  /** A child process, whose output goes to a file. */
  record Running(Process process, Path log) implements AutoCloseable {
    String output() throws IOException {
      return Files.readString(log);
    }

    /** Waits until the output contains {@code text}, and returns the output. */
    String await(String text) throws Exception {
      until(() -> {
        boolean wasAlive = process.isAlive();
        boolean isFound = output().contains(text);
        assertTrue(isFound || wasAlive, "ended without `" + text + "`:\n" + output());
        return isFound;
      });
      return output();
    }

    /** Waits for a successful end, and returns the output. */
    String finish() throws Exception {
      assertEquals(0, process.waitFor(), output());
      return output();
    }

    void signal(String name) throws Exception {
      run("sh", "-c", "kill -" + name + " " + process.pid());
    }

    @Override
    public void close() {
      List<ProcessHandle> children = process.descendants().toList();
      process.destroyForcibly().onExit().join();
      children.forEach(ProcessHandle::destroyForcibly);
    }
  }

  private static final Path LOGS = directory();

  private Programs() {}

  /** Returns the path of {@code lockd} or {@code gateway}: from $LOCKD or $GATEWAY, or the PATH. */
  static String program(String name) {
    return System.getenv().getOrDefault(name.toUpperCase(Locale.ROOT), name);
  }

  static Path directory() {
    try {
      Path parent = Path.of(System.getenv().getOrDefault("TMPDIR", "/tmp"));
      DIRECTORIES.push(Files.createTempDirectory(parent, "lockd-java-"));
      return DIRECTORIES.peek();
    } catch (IOException e) {
      throw new AssertionError(e);
    }
  }

  /** Starts a command. Its words are strings, paths or lists of them. */
  static Running start(Path directory, Map<String, String> variables, Object... words)
      throws IOException {
    List<String> command = new ArrayList<>();
    for (Object word : words) {
      (word instanceof List<?> list ? list : List.of(word)).forEach(it -> command.add("" + it));
    }
    Path log = Files.createTempFile(LOGS, "output", ".log");
    ProcessBuilder builder = new ProcessBuilder(command).directory(directory.toFile());
    builder.environment().putAll(variables);
    Running running =
        new Running(builder.redirectErrorStream(true).redirectOutput(log.toFile()).start(), log);
    RUNNING.push(running);
    return running;
  }

  static Running start(Object... words) throws IOException {
    return start(Path.of("/"), Map.of(), words);
  }

  /** Starts a database, which gets time to shut down. A killed one leaves its shared memory. */
  static Running startDatabase(Object... words) throws IOException {
    Running running = start(words);
    DATABASES.push(running);
    return running;
  }

  static String run(Object... words) throws Exception {
    return start(words).finish();
  }

  /** Returns the command for a JVM that starts quickly. */
  static List<String> java(String classPath) {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    return List.of(java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", classPath);
  }

  static void until(Callable<Boolean> condition) throws Exception {
    long start = System.nanoTime();
    while (!condition.call()) {
      assertTrue(System.nanoTime() - start < PATIENCE.toNanos(), "the condition never held");
      Thread.sleep(20);
    }
  }

  /** Runs work on a new thread, which has neither locks nor the mark of withoutLocks. */
  static <T> Future<T> spawn(Callable<T> work) {
    FutureTask<T> task = new FutureTask<>(work);
    Thread thread = new Thread(task);
    thread.setDaemon(true);
    thread.start();
    return task;
  }

  private static void cleanUp() {
    try {
      // Surefire halts a JVM that needs 30 s to exit, so there is no time for gateways to drain.
      RUNNING.stream()
          .filter(it -> it.process().isAlive() && !DATABASES.contains(it))
          .forEach(Running::close);
      for (Running running : DATABASES) {
        running.process().destroy();
        running.process().waitFor(5, TimeUnit.SECONDS);
        running.close();
      }
      for (Path directory : DIRECTORIES) {
        new ProcessBuilder("rm", "-rf", directory.toString()).start().waitFor();
      }
    } catch (IOException | InterruptedException e) {
      e.printStackTrace();
    }
  }
}
