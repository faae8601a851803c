package lockd;

import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Splits a text into statements, and reads their first words without comments and strings. */
final class SqlScanner {
  /** Enough tokens for {@code CREATE OR REPLACE DEFINER = 'a'@'b' AGGREGATE FUNCTION}. */
  private static final int TOKENS_MAX = 12;

  private static final Pattern DOLLAR_QUOTE = Pattern.compile("\\$(?!\\d)[\\w\\P{ASCII}]*+\\$");

  private final String text;
  private final boolean isMySql;

  /** The start of the final semicolons and blanks, which add no statement. */
  private final int end;

  private int at;

  private SqlScanner(String text, boolean isMySql) {
    int end = text.length();
    while (end > 0 && (text.charAt(end - 1) == ';' || text.charAt(end - 1) <= ' ')) {
      end--;
    }
    this.text = text;
    this.end = end;
    this.isMySql = isMySql;
  }

  /**
   * Returns the head of each statement: its first tokens in lower case, each followed by a space. A
   * string becomes {@code '}, and a quoted name keeps its opening {@code "}.
   */
  static List<String> heads(String text, Dialect dialect) {
    SqlScanner scanner = new SqlScanner(text, dialect == Dialect.MYSQL);
    List<String> heads = new ArrayList<>();
    while (scanner.at < scanner.end) {
      List<String> tokens = scanner.statement();
      if (!tokens.isEmpty()) {
        heads.add(String.join(" ", tokens) + " ");
      }
    }
    return heads;
  }

  private List<String> statement() {
    List<String> tokens = new ArrayList<>();
    String previous = "";
    // The body of a PostgreSQL function, BEGIN ATOMIC .. END, contains semicolons.
    int depth = 0;
    for (String token = next(); token != null; previous = token, token = next()) {
      if (token.equals(";") && depth == 0) {
        break;
      } else if (!isMySql && token.equals("atomic") && previous.equals("begin")) {
        depth = tokens.getFirst().equals("create") ? 1 : 0;
      } else if (depth > 0) {
        depth += token.equals("case") ? 1 : token.equals("end") ? -1 : 0;
      }
      // Any assignment of a SET may call a function, or switch auto-commit.
      if (tokens.size() < TOKENS_MAX || tokens.getFirst().equals("set")) {
        if (!tokens.isEmpty() || !token.equals("(")) {
          tokens.add(token);
        }
      } else if (isMySql || !tokens.getFirst().equals("create")) {
        skipStatement();
        break;
      }
    }
    return tokens;
  }

  /** Skips the rest of a statement that has no body, and its semicolon. */
  private void skipStatement() {
    int semicolon = text.indexOf(';', at);
    if (semicolon < 0 || semicolon >= end) {
      at = text.length();
    }
    while (skipSpaces() && skipToken() != ';') {}
  }

  /** Returns the next token, or null at the end of the text. */
  private String next() {
    if (!skipSpaces()) {
      return null;
    }
    int start = at;
    char kind = skipToken();
    if (kind == '\'') {
      return "'";
    }
    String token = text.substring(start, at).toLowerCase(Locale.ROOT);
    return kind == '"'
        ? '"' + token.replace(token.substring(0, 1), "").replaceAll("\\s", "_")
        : token;
  }

  /**
   * Returns {@code '} for any string, {@code "} for a quoted name, and else the first character.
   */
  private char skipToken() {
    int start = at;
    char first = text.charAt(at++);
    if (first == '\'') {
      skipQuoted(first, isMySql);
    } else if (first == '"' || first == '`' && isMySql) {
      skipQuoted(first, isMySql && first == '"');
      return '"';
    } else if (!isMySql && (first == 'e' || first == 'E') && text.startsWith("'", at)) {
      skipQuoted(text.charAt(at++), true);
      return '\'';
    } else if (first == '$' && !isMySql && skipDollarQuoted(start)) {
      return '\'';
    } else if (isInWord(first)) {
      while (at < text.length() && isInWord(text.charAt(at))) {
        at++;
      }
    }
    return first;
  }

  private boolean skipDollarQuoted(int start) {
    Matcher quote = DOLLAR_QUOTE.matcher(text).region(start, text.length());
    boolean isQuote = quote.lookingAt();
    if (isQuote) {
      skipPast(quote.group(), quote.end());
    }
    return isQuote;
  }

  /** Skips spaces and comments. Returns whether a token follows. */
  private boolean skipSpaces() {
    while (at < text.length() && skipSpace()) {}
    return at < text.length();
  }

  /** Skips one space or comment, but no comment that MariaDB or MySQL executes. */
  private boolean skipSpace() {
    if (text.charAt(at) <= ' ') {
      at++;
    } else if (startsLineComment()) {
      while (at < text.length()
          && text.charAt(at) != '\n'
          && (isMySql || text.charAt(at) != '\r')) {
        at++;
      }
    } else if (!text.startsWith("/*", at)) {
      return false;
    } else if (!isMySql) {
      skipNestedComment();
    } else if (text.startsWith("/*!", at) || text.startsWith("/*M!", at)) {
      return false;
    } else {
      skipPast("*/", at + 2);
    }
    return true;
  }

  private boolean startsLineComment() {
    return text.startsWith("--", at)
        ? !isMySql || at + 2 == text.length() || text.charAt(at + 2) <= ' '
        : isMySql && text.charAt(at) == '#';
  }

  private void skipNestedComment() {
    int depth = 0;
    do {
      int step = text.startsWith("/*", at) ? 1 : text.startsWith("*/", at) ? -1 : 0;
      depth += step;
      at += step == 0 ? 1 : 2;
    } while (depth > 0 && at < text.length());
  }

  private void skipQuoted(char quote, boolean hasEscapes) {
    while (at < text.length()) {
      char each = text.charAt(at++);
      boolean isDoubled = each == quote && at < text.length() && text.charAt(at) == quote;
      if (isDoubled || each == '\\' && hasEscapes && at < text.length()) {
        at++;
      } else if (each == quote) {
        return;
      }
    }
  }

  private void skipPast(String closer, int from) {
    int found = text.indexOf(closer, from);
    at = found < 0 ? text.length() : found + closer.length();
  }

  static boolean isInWord(char each) {
    return each > 127 || each == '_' || each == '$' || Character.isLetterOrDigit(each);
  }
}
