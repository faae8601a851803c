package lockd;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

/** Runs the programs of docs/clients/java.md in fresh projects. */
class ManualTest {
  private final String manual =
      Files.readString(Programs.REPOSITORY.resolve("docs/clients/java.md"));
  private final Path project = Programs.directory();

  ManualTest() throws IOException {}

  @Test
  void programRunsWithACopyOfTheJar() throws Exception {
    Path jar = Files.copy(origin(Lockd.class), project.resolve("lockd-client.jar"));
    assertTrue(Files.isRegularFile(jar), "run `mvn verify`, which packages the client first");
    assertShips(jar.toString(), Files.writeString(project.resolve("Ship.java"), fencedProgram()));
  }

  @Test
  void programRunsAfterAnInstallFromAGitUrl() throws Exception {
    // Make a git repository of the working files, which may differ from the last commit.
    Path origin = Programs.directory();
    String copy =
        """
        git ls-files -co --exclude-standard lockd/client/java | xargs cp --parents -t "$0"
        cd "$0"; git init -q; git add .; git -c user.name=test -c user.email=test commit -qm test
        """;
    Programs.start(Programs.REPOSITORY, Map.of(), "sh", "-ec", copy, origin).finish();

    String repository = System.getProperty("maven.repo.local");
    assertTrue(repository != null, "this test installs artifacts: set -Dmaven.repo.local");
    Path installed = Path.of(repository, "lockd");
    assertFalse(Files.exists(installed), installed + " is in the way: run `cargo xtask java`");
    String options = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dmaven.repo.local=" + repository;
    var variables = Map.of("MAVEN_OPTS", options, "LOCKD_GIT_URL", origin.toUri().toString());
    try {
      Programs.start(Programs.directory(), variables, "sh", "-ec", block("Install and run", "sh"))
          .finish();
      Files.writeString(project.resolve("pom.xml"), pom(block("Install and run", "xml")));
      Path sources = Files.createDirectories(project.resolve("src/main/java"));
      Files.writeString(sources.resolve("Ship.java"), fencedProgram());
      Files.writeString(sources.resolve("FirstLock.java"), block("A first lock", "java"));
      Programs.start(project, variables, "mvn", "--batch-mode", "--quiet", "compile").finish();
      String classPath = "target/classes:" + installed + "/lockd-client/0.11.0/*";
      assertShips(classPath, "Ship");
      String output = run(classPath, "FirstLock");
      assertTrue(output.contains("holding orders/42 with token "), output);
    } finally {
      Programs.run("rm", "-rf", installed);
    }
  }

  @Test
  void limitIsReportedWhenTheGuardIsClosed() throws Exception {
    String source =
        """
        import java.time.Duration;
        import lockd.*;
        class Hang {
          public static void main(String[] args) throws Exception {
            var minute = Duration.ofMinutes(1);
            try (var client = Lockd.builder().ttl(minute).timeout(minute).connect()) {
              Lockd.Task<InterruptedException> work = () -> Thread.sleep(10);
              %s
            } catch (LockLostException e) {
              System.out.println("caught: " + e.getMessage());
            }
          }
        }
        """
            .formatted(block("Replace a holder that hangs", "java").replace("Minutes", "Millis"));
    Path file = Files.writeString(project.resolve("Hang.java"), source);
    String output = run(origin(Lockd.class).toString(), file);
    assertTrue(output.matches("(?s).*caught: lock orders/42 .*atMost \\(5 ms\\).*"), output);
  }

  @Test
  void flagHidesOnlyALossAfterTheCommit() throws Exception {
    int start = manual.indexOf("static void ship(");
    String ship = manual.substring(start, manual.indexOf("```", start)).replace("42", "-42");
    String loss = "client.simulateLoss(\"orders/-42\");";
    String source =
        """
        import javax.sql.DataSource;
        import lockd.*;
        class Flag {
          public static void main(String[] args) throws Exception {
            var database = new org.postgresql.ds.PGSimpleDataSource();
            database.setUrl(args[0]);
            var minute = java.time.Duration.ofMinutes(1);
            try (var client = Lockd.builder().ttl(minute).timeout(minute).connect()) {
              Late.ship(client, client.fence(database));
              Early.ship(client, client.fence(database));
            } catch (java.sql.SQLException e) {
              System.out.println("not shipped: " + e.getSQLState());
            }
          }
        }
        class Late { %s }
        class Early { %s }
        """
            .formatted(
                ship.replace("isShipped = true;", loss + "isShipped = true;"),
                ship.replace("db.create", loss + "db.create"));
    Path file = Files.writeString(project.resolve("Flag.java"), source);
    var java = Programs.java(origin(Lockd.class) + ":" + origin(org.postgresql.Driver.class));
    var variables = Map.of("LOCKD_CONFIG", Cell.shared().config.toString());
    String output =
        Programs.start(project, variables, java, file, Database.POSTGRESQL.url()).finish();
    assertTrue(output.matches("(?s).*the release failed.*not shipped: FN001.*"), output);
  }

  @Test
  void springRecipeIsThatOfTheTestedService() throws Exception {
    String service = Files.readString(Path.of("src/test/java/lockd/web/WebShop.java"));
    String recipe = block("Spring Boot", "java");
    recipe = recipe.substring(recipe.indexOf("public static void main"));
    assertTrue(service.replaceAll("\\s+", " ").contains(recipe.replaceAll("\\s+", " ")), recipe);
  }

  private void assertShips(String classPath, Object main) throws Exception {
    Cell cell = Cell.shared();
    String url = Database.POSTGRESQL.url();
    try (Forwarder port = new Forwarder(cell.ports.get((cell.leader() + 1) % 3));
        DeadEnds members = new DeadEnds(cell);
        Connection reader = DriverManager.getConnection(url);
        Lockd client = cell.connect();
        FencedDataSource fenced = client.fence(Database.POSTGRESQL.pool(1))) {
      try (Guard guard = client.exclusive("orders/42").acquire();
          Connection db = fenced.getConnection()) {
        db.createStatement().execute("update orders set shipped = false");
        guard.check();
      }
      var variables = Map.of("LOCKD_CONFIG", cell.configWith(port.port()).toString());
      List<String> java = Programs.java(classPath + ":" + origin(org.postgresql.Driver.class));
      Programs.start(project, variables, java, members.option(), main, url).finish();
      assertTrue(members.wereTried());
      assertTrue(reader.createStatement().executeQuery("select from orders where shipped").next());
    }
  }

  private String run(String classPath, Object main) throws Exception {
    var variables = Map.of("LOCKD_CONFIG", Cell.shared().config.toString());
    return Programs.start(project, variables, Programs.java(classPath), main).finish();
  }

  private String fencedProgram() {
    return block("Fence the work", "java");
  }

  /** Returns the first block of code in a language below a heading of the manual. */
  private String block(String heading, String language) {
    String section = manual.split("# " + heading + "\n")[1];
    return section.split("```" + language + "\n")[1].split("```")[0];
  }

  private static String pom(String dependency) {
    return """
    <project>
      <modelVersion>4.0.0</modelVersion>
      <groupId>shop</groupId><artifactId>shop</artifactId><version>1</version>
      <properties><maven.compiler.release>25</maven.compiler.release></properties>
      <dependencies>
        %s
        <dependency>
          <groupId>org.postgresql</groupId><artifactId>postgresql</artifactId><version>%s</version>
        </dependency>
      </dependencies>
      <build><plugins>
        <plugin><artifactId>maven-resources-plugin</artifactId><version>3.5.0</version></plugin>
        <plugin><artifactId>maven-compiler-plugin</artifactId><version>3.16.0</version></plugin>
      </plugins></build>
    </project>
    """
        .formatted(dependency, org.postgresql.Driver.class.getPackage().getImplementationVersion());
  }

  static Path origin(Class<?> type) throws URISyntaxException {
    return Path.of(type.getProtectionDomain().getCodeSource().getLocation().toURI());
  }
}
