package lockd;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Parses the part of TOML that a client.toml needs: keys with a one-line string or an array of such
 * strings. Anything else is an error. Errors quote no value, because it might be a private key.
 */
final class Toml {
  private static final Pattern BLANK = Pattern.compile("(?:\\s++|#.*+)*+");
  private static final Pattern KEY = Pattern.compile("([\"']?)([\\w-]{1,24})\\1[ \t]*=[ \t]*");
  private static final Pattern PREFIX = Pattern.compile("\\[\\[[ \t]*prefix[ \t]*]]|prefix\\b");
  private static final Pattern LITERAL = Pattern.compile("'([^'\n]*+)'");
  private static final Pattern BASIC = Pattern.compile("\"((?:[^\"\\\\\n]++|\\\\.)*+)\"");
  private static final Pattern ESCAPE = Pattern.compile("\\\\(u\\p{XDigit}{4}|.)");
  private static final Pattern LINE_END = Pattern.compile("[ \t]*(?:#.*)?(?:\r?\n|\\z)");

  /** Ends each syntax error, because editors hide these faults. */
  private static final String FORMAT =
      "; the file must be UTF-8, with straight quotes, plain spaces, and Unix or Windows line ends";

  /** A value, and its place for error messages. */
  record Value(List<String> strings, boolean isArray, String place) {}

  private final String file;
  private final String text;
  private final Matcher matcher;
  private int at;

  private Toml(String file, String text) {
    this.file = file;
    this.text = text;
    this.matcher = BLANK.matcher(text);
  }

  static Map<String, Value> parse(String file, String text) {
    return new Toml(file, text.replaceFirst("^\\uFEFF", "")).table();
  }

  private Map<String, Value> table() {
    Map<String, Value> table = new LinkedHashMap<>();
    while (take(BLANK) && at < text.length()) {
      String place = place();
      expect(!take(PREFIX), Config.SEVERAL_CELLS);
      expect(take(KEY), "expected `key = value`" + FORMAT);
      String key = matcher.group(2);
      expect(!table.containsKey(key), "`" + key + "` is set twice");
      boolean isArray = take('[');
      table.put(key, new Value(isArray ? array() : List.of(string()), isArray, place));
      expect(take(LINE_END), "expected one value on one line" + FORMAT);
    }
    return table;
  }

  private List<String> array() {
    List<String> strings = new ArrayList<>();
    while (take(BLANK) && !take(']')) {
      strings.add(string());
      take(BLANK);
      expect(take(',') || text.startsWith("]", at), "expected `,` or `]`" + FORMAT);
    }
    return strings;
  }

  private String string() {
    if (take(LITERAL)) {
      return matcher.group(1);
    }
    expect(take(BASIC), "expected a string in quotes" + FORMAT);
    return ESCAPE
        .matcher(matcher.group(1))
        .replaceAll(escape -> Matcher.quoteReplacement(unescape(escape.group(1))));
  }

  private String unescape(String escape) {
    if (escape.length() > 1) {
      return Character.toString(Integer.parseInt(escape.substring(1), 16));
    }
    expect("\\\"".contains(escape), "unsupported escape: write paths with `/` or in single quotes");
    return escape;
  }

  private boolean take(Pattern pattern) {
    boolean isFound = matcher.usePattern(pattern).region(at, text.length()).lookingAt();
    at = isFound ? matcher.end() : at;
    return isFound;
  }

  private boolean take(char next) {
    boolean isFound = at < text.length() && text.charAt(at) == next;
    at += isFound ? 1 : 0;
    return isFound;
  }

  private void expect(boolean holds, String problem) {
    if (!holds) {
      throw Config.invalid(place() + ": " + problem);
    }
  }

  private String place() {
    return file + ", line " + (1 + text.chars().limit(at).filter(c -> c == '\n').count());
  }
}
