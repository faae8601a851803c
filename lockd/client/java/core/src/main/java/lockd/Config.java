package lockd;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.net.InetSocketAddress;
import java.net.ProtocolException;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A cell and a client's identity in it, from a client.toml or from LOCKD_IDENTITY. */
record Config(String cell, List<String> nodes, String ca, String certificate, String key) {
  static final int CELL_BYTES = 16;
  static final String SEVERAL_CELLS =
      "the Java client supports one cell, and this configuration gives some lock names to others"
          + " (`[[prefix]]`): use one client for each cell, each with that cell's own file";

  private static final int FILE_BYTES_MAX = 1 << 20;
  private static final String IDENTITY_PREFIX = "lkid1.";
  private static final List<String> KEYS =
      List.of("cell", "nodes", "ca", "certificate", "key", "ticket_keys", "transport");
  private static final Pattern ADDRESS = Pattern.compile("\\[?([^\\s\\[\\]]+)]?:(\\d{1,5})");

  /** Matches a key or an identity that was pasted in place of a path. */
  private static final Pattern SECRET =
      Pattern.compile("-----|lkid\\d|[A-Za-z0-9+]{40}|MI[GI][A-Za-z0-9+/]{60}");

  /** Reads {@code file}, or if that is null, the configuration that the environment names. */
  static Config load(Path file, Map<String, String> environment) {
    String transport = environment.getOrDefault("LOCKD_TRANSPORT", "");
    if (!transport.isEmpty()) {
      checkTransport("LOCKD_TRANSPORT", transport);
    }
    if (file != null) {
      return fromFile(file, transport.isEmpty());
    }
    String identity = environment.getOrDefault("LOCKD_IDENTITY", "");
    String named = environment.getOrDefault("LOCKD_CONFIG", "");
    if (identity.isEmpty()) {
      return fromFile(Path.of(named.isEmpty() ? "client.toml" : named), transport.isEmpty());
    } else if (!named.isEmpty()) {
      throw invalid("LOCKD_IDENTITY and LOCKD_CONFIG are both set: unset one of them");
    }
    return fromIdentity(identity.replaceAll("\\s", ""));
  }

  /** Parses {@code host:port} without a lookup. Returns null for any other text. */
  static InetSocketAddress address(String text) {
    Matcher parts = ADDRESS.matcher(text);
    int port = parts.matches() ? Integer.parseInt(parts.group(2)) : 0;
    return port < 1 || port > 0xffff
        ? null
        : InetSocketAddress.createUnresolved(parts.group(1), port);
  }

  static LockdException invalid(String message) {
    return new LockdException(LockdException.Code.CONFIG, message);
  }

  /** Leaves out the private key. */
  @Override
  public String toString() {
    return "cell " + cell + " at " + nodes;
  }

  private static Config fromFile(Path file, boolean usesTransport) {
    String text = read(file, "set LOCKD_CONFIG to the file that `lockd client add` made");
    Map<String, Toml.Value> table = Toml.parse(file.toString(), text);
    table.forEach(Config::checkKey);
    for (String key : List.of("cell", "nodes", "ca", "certificate", "key")) {
      if (!table.containsKey(key)) {
        throw invalid(file + ": `" + key + "` is missing");
      }
    }
    Toml.Value transport = table.get("transport");
    if (transport != null && (usesTransport || !transport.strings().contains("quic"))) {
      checkTransport(transport.place() + ": `transport`", transport.strings().getFirst());
    }
    Toml.Value cell = table.get("cell");
    if (!cell.strings().getFirst().matches("\\p{XDigit}{32}")) {
      throw invalid(cell.place() + ": `cell` must be 32 hexadecimal digits");
    }
    Toml.Value nodes = table.get("nodes");
    return new Config(
        cell.strings().getFirst(),
        checkNodes(nodes.place(), nodes.strings()),
        readNamed(file, table.get("ca")),
        readNamed(file, table.get("certificate")),
        readNamed(file, table.get("key")));
  }

  private static void checkKey(String key, Toml.Value value) {
    boolean isArray = key.equals("nodes") || key.equals("ticket_keys");
    if (!KEYS.contains(key)) {
      throw invalid(value.place() + ": unknown key `" + key + "`; the keys are " + KEYS);
    } else if (value.isArray() != isArray) {
      throw invalid(
          value.place() + ": `" + key + "` must be " + (isArray ? "an array" : "a string"));
    }
  }

  private static void checkTransport(String place, String transport) {
    if (!transport.equals("auto") && !transport.equals("tcp")) {
      throw invalid(place + " must be `auto` or `tcp`: the Java client has no QUIC");
    }
  }

  private static List<String> checkNodes(String place, List<String> nodes) {
    if (nodes.isEmpty() || nodes.stream().anyMatch(node -> address(node) == null)) {
      throw invalid(place + ": `nodes` must have one or more addresses of the form host:port");
    }
    return nodes;
  }

  private static String readNamed(Path file, Toml.Value name) {
    try {
      return read(file.resolveSibling(name.strings().getFirst()), "correct " + name.place());
    } catch (InvalidPathException _) {
      throw invalid(name.place() + ": this is not a valid path");
    }
  }

  private static String read(Path file, String remedy) {
    String problem = "it is too large";
    try (InputStream in = Files.newInputStream(file)) {
      byte[] bytes = in.readNBytes(FILE_BYTES_MAX + 1);
      if (bytes.length <= FILE_BYTES_MAX) {
        return new String(bytes, UTF_8);
      }
    } catch (IOException e) {
      problem = e.getClass().getSimpleName();
    }
    String shown =
        SECRET.matcher(file.toString()).find() ? "a path that looks like a key" : "" + file;
    throw invalid("cannot read " + shown + " (" + problem + "): " + remedy);
  }

  private static Config fromIdentity(String text) {
    String remedy = ": set it to the line that `lockd client export` prints";
    if (!text.startsWith(IDENTITY_PREFIX)) {
      throw invalid(
          "LOCKD_IDENTITY is not an identity in a format that this client knows" + remedy);
    }
    try {
      Decoder in =
          new Decoder(Base64.getUrlDecoder().decode(text.substring(IDENTITY_PREFIX.length())));
      List<Config> cells = in.list(Config::decodeCell);
      if (in.number() > 0 || cells.size() > 1) {
        throw invalid("LOCKD_IDENTITY: " + SEVERAL_CELLS);
      } else if (cells.isEmpty() || !in.isAtEnd()) {
        throw Decoder.malformed();
      }
      checkNodes("LOCKD_IDENTITY", cells.getFirst().nodes());
      return cells.getFirst();
    } catch (IllegalArgumentException | ProtocolException _) {
      throw invalid("LOCKD_IDENTITY is truncated or damaged" + remedy);
    }
  }

  private static Config decodeCell(Decoder in) throws ProtocolException {
    String cell = HexFormat.of().formatHex(in.raw(CELL_BYTES));
    Config config =
        new Config(cell, in.list(Decoder::string), in.string(), in.string(), in.string());
    in.list(Decoder::bytes); // keys that verify tickets
    return config;
  }
}
