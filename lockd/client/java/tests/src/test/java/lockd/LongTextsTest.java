package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import lockd.SqlText.Kind;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Tests the parts of a text behind the first words, which the classifier only skims. */
class LongTextsTest {
  private static final String LIST = "1, 'a; COMMIT', ".repeat(20);

  @ParameterizedTest
  @ValueSource(
      strings = {
        "E'a''\\'; END'",
        "type'\\'",
        "\"'; END\"",
        "$a$'; END$a$",
        "a$b$",
        "/* /* */ '; END */",
        "-- '; END\n"
      })
  void commitIsSeenBehindAQuoteOfPostgres(String part) {
    assertCommitIsSeen(part, Dialect.POSTGRESQL);
  }

  @ParameterizedTest
  @ValueSource(strings = {"'\\'; END'", "\"\\\"; END\"", "`'; END`", "# '; END\n", "1--1"})
  void commitIsSeenBehindAQuoteOfMySql(String part) {
    assertCommitIsSeen(part, Dialect.MYSQL);
  }

  @Test
  void endOfAFunctionWithALongSignatureIsNoCommit() {
    String text = "CREATE FUNCTION f(" + "a int, ".repeat(20) + "b int) BEGIN ATOMIC SELECT 1; END";
    assertEquals(List.of(Kind.DDL), kinds(text, Dialect.POSTGRESQL));
  }

  @ParameterizedTest
  @ValueSource(strings = {"f(1)", "s.\"f\" \n(1)", "count(f ())", "discount(1)", "écount(1)"})
  void queryThatCallsAnUnknownFunctionMayWrite(String call) {
    assertTrue(new SqlText("SELECT " + LIST + call, Dialect.POSTGRESQL).mayWrite());
  }

  @Test
  void queryWithKnownFunctionsAndLookalikesOfKeywordsOnlyReads() {
    String text = "WITH c AS (SELECT updated, last_update, COUNT (*) FROM t) SELECT (1), ((2))";
    assertFalse(new SqlText(text, Dialect.POSTGRESQL).mayWrite());
  }

  @Test
  void changeBehindALookalikeOfItsKeywordIsAWrite() {
    String text = "WITH c AS (SELECT updated, " + LIST + "1 FROM t)Update t SET a = 1";
    assertEquals(List.of(Kind.WRITE), kinds(text, Dialect.POSTGRESQL));
  }

  @Test
  void cachedTextIsClassifiedAgainForAnotherDatabase() {
    assertEquals(Kind.WORK, SqlText.ofPrepared("CALL p()", Dialect.POSTGRESQL).kind);
    assertEquals(Kind.OPAQUE, SqlText.ofPrepared("CALL p()", Dialect.MYSQL).kind);
  }

  private static void assertCommitIsSeen(String part, Dialect dialect) {
    String text = "SELECT " + LIST + part + ", 'b'";
    assertEquals(List.of(Kind.QUERY), kinds(text + "; ;\n", dialect));
    assertEquals(List.of(Kind.QUERY, Kind.END), kinds(text + "; COMMIT; ;\n", dialect));
  }

  private static List<Kind> kinds(String text, Dialect dialect) {
    return new SqlText(text, dialect).parts.stream().map(SqlText.Part::kind).toList();
  }
}
