package lockd;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Objects;

/** Builds the default description of a session, by which operators find its process. */
final class ThisProcess {
  private static final int HOST_CHARS_MAX = 64;

  private ThisProcess() {}

  static String describe() {
    String host = host().replaceAll("\\P{Graph}", "");
    host = host.substring(0, Math.min(host.length(), HOST_CHARS_MAX));
    return "java[" + ProcessHandle.current().pid() + "]" + (host.isEmpty() ? "" : " on " + host);
  }

  /** Returns the host's name, if it is known. {@code InetAddress} would wait for a DNS lookup. */
  private static String host() {
    try {
      return String.join("", Files.readAllLines(Path.of("/proc/sys/kernel/hostname")));
    } catch (IOException _) {
      String windows = System.getenv("COMPUTERNAME");
      return Objects.requireNonNullElse(windows, System.getenv().getOrDefault("HOSTNAME", ""));
    }
  }
}
