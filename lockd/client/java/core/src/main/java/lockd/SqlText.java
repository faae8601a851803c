package lockd;

import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Classifies the statements of a text by their first words, as lockd/client/contract/statements.txt
 * prescribes. It never changes the text.
 */
final class SqlText {
  /**
   * The kinds of statements, each with its pattern for PostgreSQL and for MariaDB and MySQL. The
   * first pattern that matches the start of a {@linkplain SqlScanner#heads head} decides.
   */
  enum Kind {
    BEGIN("begin(?! not )|start transaction"),
    ROLLBACK_TO("rollback(?: \\w+)? to(?: savepoint)? \"?(\\S+)"),
    END("commit|end|abort|rollback"),
    SAVEPOINT("savepoint \"?(\\S+)"),
    /** Sets the isolation level or access mode of a transaction. */
    SETTINGS(
        "set(?: session| local)? transaction(?:_isolation|_read_only|_deferrable)?",
        "set(?: session)? transaction"),
    QUERY("select|with"),
    WRITE("insert|update|delete|replace|merge"),
    /** DDL and maintenance, which commit the open transaction in MariaDB and MySQL. */
    DDL(
        "create|alter|drop|reindex|vacuum|cluster",
        "(?:create|drop)(?!(?: or replace)? (?:temporary|prepare|/) )|alter|rename|truncate|grant"
            + "|revoke|optimize|repair|check|flush|analyze(?: local| no_write_to_binlog)? tables?"),
    /** Touches no table. */
    UTILITY(
        "set|reset|show|release|discard|deallocate|close|listen|unlisten",
        "set(?! statement | password | default |.*(?:\\(|autocommit| / \\* | next value ))"
            + "|show|describe|desc|use|release|deallocate|drop prepare"),
    /** Any other statement that stays in its transaction. */
    WORK(
        "\\S+",
        "set(?! statement | password | default |.*(?:autocommit| / \\* ))|analyze(?! / )"
            + "|(?:create(?: or replace)?|drop) temporary"),
    /** May write, and may commit. */
    OPAQUE("\\S+");

    private final Pattern postgres;
    private final Pattern mySql;

    Kind(String both) {
      this(both, both);
    }

    Kind(String postgres, String mySql) {
      this.postgres = Pattern.compile("(?s)(?:" + postgres + ") ");
      this.mySql = Pattern.compile("(?s)(?:" + mySql + ") ");
    }
  }

  /** One statement, with the name of the savepoint that it sets or returns to, or null. */
  record Part(Kind kind, String savepoint) {}

  /** Stands for a write whose text is unknown. */
  static final SqlText WRITE = new SqlText(new Part(Kind.WRITE, null));

  /** Stands for a query that the driver makes, as for metadata. */
  static final SqlText LOOKUP = new SqlText(new Part(Kind.UTILITY, null));

  /** Stands for a savepoint that the driver sets. */
  static final SqlText SAVEPOINT = new SqlText(new Part(Kind.SAVEPOINT, "lockd"));

  /** Stands for the statements that a caller sends through an object of the driver. */
  static final SqlText UNSEEN = new SqlText(new Part(Kind.OPAQUE, null));

  /** MariaDB's and MySQL's definitions whose bodies may contain semicolons. */
  private static final Pattern ROUTINE =
      Pattern.compile(
          "create (?:or replace )?(?:definer .*?)?(?:procedure|function|trigger|event) ");

  private static final Pattern HEALTH_CHECK = Pattern.compile("(?i)\\s*select\\s+1\\s*(?:;\\s*)?");

  private static final List<String> CHANGES = List.of("insert", "update", "delete", "merge");

  /** The keywords and functions before a parenthesis that show a query to be free of writes. */
  private static final Set<String> PURE =
      Set.of(
          ("select from join on using where and or not in exists any all as by over filter values"
                  + " union distinct having when then else count sum min max avg coalesce nullif"
                  + " cast lower upper length concat trim substring abs round now")
              .split(" "));

  private static final int CACHED_TEXTS_MAX = 1000;
  private static final int CACHED_LENGTH_MAX = 2000;

  /** The analyses of prepared statements, which most programs prepare again for each execution. */
  private static final Map<String, SqlText> CACHE = new ConcurrentHashMap<>();

  /** The kind of the first statement. */
  final Kind kind;

  /** The statements. There is at least one. */
  final List<Part> parts = new ArrayList<>();

  private final String text;

  /** The database whose rules have classified the text, or null for a stand-in. */
  private final Dialect classifiedFor;

  /** The result of {@link #callsUnknownFunction}, or null until it is needed. */
  private volatile Boolean hasUnknownCall;

  /** The result of {@link #namesChange}, or null until it is needed. */
  private Boolean hasChange;

  SqlText(String text, Dialect dialect) {
    this.text = text;
    this.classifiedFor = dialect;
    List<String> heads = SqlScanner.heads(text, dialect);
    for (String head : heads.isEmpty() ? List.of("; ") : heads) {
      Part part = classify(head, dialect);
      parts.add(part);
      // The semicolons that follow may be those of a compound statement.
      if (part.kind == Kind.OPAQUE
          || dialect == Dialect.MYSQL && ROUTINE.matcher(head).lookingAt()) {
        break;
      }
    }
    this.kind = parts.getFirst().kind;
  }

  private SqlText(Part part) {
    this.text = "";
    this.classifiedFor = null;
    this.kind = part.kind;
    parts.add(part);
  }

  /** Returns the analysis of a prepared statement's text, which other threads may share. */
  static SqlText ofPrepared(String text, Dialect dialect) {
    if (text.length() > CACHED_LENGTH_MAX) {
      return new SqlText(text, dialect);
    }
    SqlText sql = CACHE.get(text);
    if (sql == null || sql.classifiedFor != dialect) {
      if (CACHE.size() >= CACHED_TEXTS_MAX) {
        CACHE.clear();
      }
      sql = new SqlText(text, dialect);
      CACHE.put(text, sql);
    }
    return sql;
  }

  /** Stands for a batch of these texts for PostgreSQL, which counts as a write. */
  static SqlText ofBatch(List<String> texts) {
    return new SqlText("update;" + String.join("\n;", texts), Dialect.POSTGRESQL);
  }

  boolean beginsOrEnds() {
    return kind == Kind.BEGIN || kind == Kind.END;
  }

  /** Returns whether the text is a single statement of this kind. */
  boolean isOnly(Kind wanted) {
    return kind == wanted && parts.size() == 1;
  }

  /** Returns whether the text continues after a statement that may end PostgreSQL's tickets. */
  boolean continuesAfterEnd() {
    return parts.stream()
        .limit(parts.size() - 1)
        .anyMatch(part -> part.kind == Kind.END || part.kind == Kind.ROLLBACK_TO);
  }

  /** Returns false for a health check, and a text that only sets up or ends a transaction. */
  boolean needsContext() {
    return !isOnly(Kind.END)
        && !isOnly(Kind.ROLLBACK_TO)
        && !isOnly(Kind.SETTINGS)
        && !HEALTH_CHECK.matcher(text).matches();
  }

  /** Returns whether the text may commit in a way that its success or failure does not show. */
  boolean mayHideCommit(Dialect dialect) {
    Set<Kind> committing =
        dialect == Dialect.MYSQL
            ? Set.of(Kind.END, Kind.BEGIN, Kind.DDL, Kind.OPAQUE)
            : Set.of(Kind.END);
    return !isOnly(Kind.DDL) && parts.stream().anyMatch(part -> committing.contains(part.kind));
  }

  /** Returns whether MariaDB or MySQL may end the transaction's tickets at this text. */
  boolean mayEndTickets() {
    // Under NO_BACKSLASH_ESCAPES, a semicolon may be outside what looks like a string.
    return parts.size() > 1
        || Set.of(Kind.DDL, Kind.UTILITY, Kind.WORK, Kind.OPAQUE).contains(kind)
        || text.contains("\\'") && text.indexOf(';', text.indexOf("\\'")) >= 0;
  }

  /** Returns false only if a commit after this text certainly stores nothing. */
  boolean mayWrite() {
    if (!isOnly(Kind.QUERY)) {
      return parts.size() > 1
          || Set.of(Kind.WRITE, Kind.DDL, Kind.WORK, Kind.OPAQUE).contains(kind);
    }
    if (hasUnknownCall == null) {
      hasUnknownCall = callsUnknownFunction();
    }
    return hasUnknownCall;
  }

  /**
   * Reads backwards from each parenthesis, because a pattern would visit every word of the text.
   */
  private boolean callsUnknownFunction() {
    for (int open = text.indexOf('('); open >= 0; open = text.indexOf('(', open + 1)) {
      int end = open;
      while (end > 0 && text.charAt(end - 1) <= ' ') {
        end--;
      }
      if (end > 0 && (text.charAt(end - 1) == '"' || text.charAt(end - 1) == '`')) {
        end--;
      }
      int start = end;
      while (isInWord(text, start - 1)) {
        start--;
      }
      if (start < end && !PURE.contains(text.substring(start, end).toLowerCase(Locale.ROOT))) {
        return true;
      }
    }
    return false;
  }

  /** Returns whether the text has the keyword of a change anywhere, even in a string. */
  private boolean namesChange() {
    if (hasChange == null) {
      String lower = text.toLowerCase(Locale.ROOT);
      hasChange = CHANGES.stream().anyMatch(keyword -> hasWord(lower, keyword));
    }
    return hasChange;
  }

  private static boolean hasWord(String text, String word) {
    int at = text.indexOf(word);
    while (at >= 0 && (isInWord(text, at - 1) || isInWord(text, at + word.length()))) {
      at = text.indexOf(word, at + 1);
    }
    return at >= 0;
  }

  private static boolean isInWord(String text, int at) {
    return at >= 0 && at < text.length() && SqlScanner.isInWord(text.charAt(at));
  }

  private Part classify(String head, Dialect dialect) {
    if (head.startsWith("with ") && namesChange()) {
      return new Part(Kind.WRITE, null);
    }
    for (Kind each : Kind.values()) {
      Matcher matcher = (dialect == Dialect.MYSQL ? each.mySql : each.postgres).matcher(head);
      if (matcher.lookingAt()) {
        return new Part(each, matcher.groupCount() == 0 ? null : matcher.group(1));
      }
    }
    return new Part(Kind.OPAQUE, null);
  }
}
