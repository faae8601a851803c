package lockd;

import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Classifies a statement by its first words, and never changes it. */
final class SqlText {
  /** The kinds of statements. The first pattern that matches decides. */
  enum Kind {
    BEGIN("begin(?!\\s+not\\s+atomic)\\b|start\\s+transaction\\b"),
    ROLLBACK_TO("rollback(?:\\s+\\w+)?\\s+to\\s+(?:savepoint\\s+)?([^\\s;]+)"),
    END("(?:commit|end|abort|rollback)\\b"),
    SAVEPOINT("savepoint\\s+([^\\s;]+)"),
    /** Sets the isolation level or access mode of a transaction. */
    SETTINGS("set\\s+(?:session\\s+)?transaction\\b[^;]*+;?\\s*+\\z"),
    QUERY("select\\b|with\\b(?!.*\\b(?:insert|update|delete|merge)\\b)"),
    WRITE("(?:insert|update|delete|replace|merge|with)\\b"),
    /** Commits the open transaction in MariaDB and MySQL. */
    DDL("(?:alter|create|drop|rename|truncate|grant|revoke)\\b(?!(?:\\s+\\w+){0,2}\\s+temporary)"),
    /** Writes no rows. */
    UTILITY("(?:set|show|describe|desc|use|release)\\b"),
    OTHER("");

    private final Pattern pattern;

    Kind(String start) {
      pattern = Pattern.compile(start, Pattern.CASE_INSENSITIVE | Pattern.DOTALL);
    }
  }

  /** Stands for a write whose text is unknown. */
  static final SqlText WRITE = new SqlText("update");

  /** Stands for a query that the driver makes, as for metadata. */
  static final SqlText LOOKUP = new SqlText("show");

  /** Stands for a savepoint that the driver sets. */
  static final SqlText SAVEPOINT = new SqlText("savepoint lockd");

  /** Stands for the statements that a caller sends through an object of the driver. */
  static final SqlText UNSEEN = new SqlText("");

  private static final Pattern CALL = Pattern.compile("\\b(\\w++)[\"`]?\\s*+\\(");

  private static final Pattern MAINTENANCE = Pattern.compile("(?i)vacuum|reindex|cluster|discard");

  /** PostgreSQL's strings, quoted names and comments. */
  private static final Pattern QUOTED =
      Pattern.compile(
          "(?s)\\b[eE]'(?:[^'\\\\]++|\\\\.|'')*+'|'[^']*+'|\"[^\"]*+\"|(?<![\\w$])(\\$\\w*+\\$).*?(?:\\1|\\z)|--[^\\n"
              + "]*+|/\\*.*?(?:\\*/|\\z)");

  /** Also matches in a quoted text, which only makes an outcome unknown. */
  private static final Pattern LATER_COMMIT =
      Pattern.compile(
          "(?i);(?:\\s++|--.*+|/\\*[^*]*+\\*/)*+"
              + "(?:commit\\b|end\\s++(?:work|transaction)\\b|end[\\s;]*+\\z)");

  /** The keywords and functions before a parenthesis that show a query to be free of writes. */
  private static final Set<String> PURE =
      Set.of(
          ("select from join on using where and or not in exists any all as by over filter values"
                  + " union distinct having when then else count sum min max avg coalesce nullif"
                  + " cast lower upper length concat trim substring abs round now")
              .split(" "));

  final Kind kind;

  /** The name of the savepoint that the statement sets or returns to, or null. */
  final String savepoint;

  private final String text;

  SqlText(String text) {
    Matcher matcher = Kind.OTHER.pattern.matcher(text).region(start(text), text.length());
    Kind found = Kind.OTHER;
    for (Kind each : Kind.values()) {
      if (matcher.usePattern(each.pattern).lookingAt()) {
        found = each;
        break;
      }
    }
    this.text = text;
    this.kind = found;
    this.savepoint =
        matcher.groupCount() == 0
            ? null
            : matcher.group(1).replaceAll("[\"`]", "").toLowerCase(Locale.ROOT);
  }

  /** Stands for a batch of these texts, which counts as a write. */
  static SqlText ofBatch(List<String> texts) {
    return new SqlText(WRITE.text + ";" + String.join("\n;", texts));
  }

  boolean beginsOrEnds() {
    return kind == Kind.BEGIN || kind == Kind.END;
  }

  /** Splits a text for PostgreSQL into its statements, without their quoted parts. */
  List<SqlText> parts() {
    if (text.indexOf(';') < 0) {
      return List.of(this);
    }
    String[] parts =
        QUOTED
            .matcher(text)
            .replaceAll(
                it -> it.group().startsWith("\"") ? it.group().replaceAll("[^\\w\"]", "_") : " ")
            .split(";");
    return Arrays.stream(parts).filter(it -> !it.isBlank()).map(SqlText::new).toList();
  }

  /** Returns whether the text continues after a statement that may end PostgreSQL's tickets. */
  boolean continuesAfterEnd() {
    List<SqlText> parts = parts();
    return parts.stream()
        .limit(Math.max(0, parts.size() - 1))
        .anyMatch(part -> part.kind == Kind.END || part.kind == Kind.ROLLBACK_TO);
  }

  /** Returns whether this is one statement that cannot write rows of the application. */
  boolean isMaintenance() {
    return !hasSeveral()
        && (kind == Kind.DDL
            || MAINTENANCE.matcher(text).region(start(text), text.length()).lookingAt());
  }

  /** Returns whether a COMMIT may follow the first statement of the text. */
  boolean mayHideCommit() {
    return text.indexOf(';') >= 0 && LATER_COMMIT.matcher(text).find();
  }

  /** Returns whether MariaDB or MySQL may end the transaction's tickets at this statement. */
  boolean mayEndTickets() {
    return kind == Kind.DDL || kind == Kind.UTILITY || kind == Kind.OTHER || hasSeveral();
  }

  /** Returns false only if a commit after this statement certainly stores nothing. */
  boolean mayWrite() {
    if (hasSeveral()) {
      return true;
    } else if (kind != Kind.QUERY) {
      return kind == Kind.WRITE || kind == Kind.DDL || kind == Kind.OTHER;
    }
    return CALL.matcher(text)
        .results()
        .anyMatch(call -> !PURE.contains(call.group(1).toLowerCase(Locale.ROOT)));
  }

  boolean hasSeveral() {
    return parts().size() > 1;
  }

  /** Skips white space, parentheses and comments, except the comments that MySQL executes. */
  private static int start(String text) {
    int at = 0;
    while (at < text.length()) {
      String end;
      if (Character.isWhitespace(text.charAt(at)) || text.charAt(at) == '(') {
        at++;
        continue;
      } else if (text.startsWith("--", at) || text.startsWith("#", at)) {
        end = "\n";
      } else if (text.startsWith("/*", at)
          && !text.startsWith("/*!", at)
          && !text.startsWith("/*M!", at)) {
        end = "*/";
      } else {
        break;
      }
      int found = text.indexOf(end, at + 1);
      at = found < 0 ? text.length() : found + end.length();
    }
    return at;
  }
}
