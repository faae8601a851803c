package lockd;

import static java.nio.charset.StandardCharsets.UTF_16;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Tests the encodings of files, the reported host name, and a TTL too short for a round trip. */
class SurroundingsTest {
  private static final List<String> FILES = List.of("key.pem", "cert.pem", "ca.pem", "client.toml");

  private final Cell cell = Cell.shared();

  SurroundingsTest() throws Exception {}

  @Test
  void filesMayHaveAByteOrderMarkAndIndentationButMustBeUtf8(@TempDir Path copy) throws Exception {
    for (String name : FILES) {
      String text = Files.readString(cell.config.resolveSibling(name));
      Files.writeString(copy.resolve(name), "\uFEFF" + text.replace("\n", "\r\n  "));
    }
    Lockd.Builder builder = cell.builder().config(copy.resolve("client.toml"));
    builder.connect().close();
    for (String name : FILES) {
      String text = Files.readString(cell.config.resolveSibling(name));
      Files.writeString(copy.resolve(name), text, UTF_16);
      String message = assertThrows(LockdException.class, builder::connect).getMessage();
      assertTrue(message.contains("UTF-8"), message);
    }
  }

  @Test
  void operatorsSeeTheHoldersMachine() throws Exception {
    String host = Programs.run("uname", "-n").strip();
    try (Lockd client = cell.builder().connect()) {
      client.exclusive("machine").acquire();
      String holders = cell.operate("who", "machine");
      assertTrue(holders.contains("[" + ProcessHandle.current().pid() + "] on " + host), holders);
    }
  }

  @Test
  void onlyALongRoundTripBlamesTheTtl() {
    assertNull(Dialer.explainShortTtl(400, 1000));
    String text = Dialer.explainShortTtl(600, 1000);
    assertTrue(text.endsWith("too long for a TTL of 1000 ms; set a TTL of at least 5 s"), text);
  }
}
