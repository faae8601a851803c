package sqltext

import "testing"

func expectKinds(t *testing.T, classify func(string) Kind, texts map[Kind][]string) {
	for want, texts := range texts {
		for _, text := range texts {
			if got := classify(text); got != want {
				t.Errorf("%q has the kind %d, want %d", text, got, want)
			}
			for end := range text {
				classify(text[:end]) // must neither panic nor hang
			}
		}
	}
}

func TestPostgresStatementsAreSplitOutsideQuotesAndComments(t *testing.T) {
	expectKinds(t, OfPostgres, map[Kind][]string{
		Work: {
			"-- name: Get :one\n(SELECT 1);", "SET a = 1; UPDATE t SET a = $1", "LOCK t; DELETE FROM t",
			`SELECT '; COMMIT', "; END", E'''\'; COMMIT'`, "/* /* */ COMMIT; */ SELECT 1",
			"DO $x$ BEGIN PERFORM $$;$$; END $x$; SELECT 1", "COMMIT PREPARED 'a'",
			"CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN a THEN 1 END; END; SELECT 1",
		},
		Setting:   {"", "; -- ping", "set transaction read only; SHOW a"},
		LockTable: {"LOCK TABLE t;"},
		Begin:     {"BEGIN; SET TRANSACTION READ ONLY"},
		Commit:    {"-- a\rEnd;;", "COMMIT AND CHAIN"},
		Rollback:  {"ABORT", "ROLLBACK TO a; RELEASE a"},
		MayCommit: {"BEGIN; DELETE FROM t; COMMIT;\n", `SELECT '\', a$b$; COMMIT`},
		Mixed: {
			"COMMIT; DELETE FROM t", "ROLLBACK TO a; DELETE FROM t", "BEGIN; DELETE FROM t",
			"SELECT 1; BEGIN", "BEGIN; SELECT 1; COMMIT; DELETE FROM t",
		},
	})
}

func TestOnlyKnownMySQLStatementsAreTrustedToKeepTheirTransaction(t *testing.T) {
	expectKinds(t, OfMySQL, map[Kind][]string{
		Work:     {"UPDATE t SET a = 1;\n", "# a\n/* hint */ (SELECT 1)"},
		Minor:    {"SET @a = f()", "SAVEPOINT a", "SELECT @@version"},
		Setting:  {"SET SESSION TRANSACTION READ ONLY", "SHOW WARNINGS"},
		Rollback: {"ROLLBACK TO SAVEPOINT a"},
		MayCommit: {
			"CALL p()", "BEGIN", "ROLLBACK; DELETE FROM t", "/*!CREATE TABLE t */ SELECT 1",
			"/*M!CREATE TABLE t */ SELECT 1", "SET @a = 1, @@AutoCommit = 1",
			"SET -- a\nSTATEMENT a = 1 FOR DROP TABLE t",
		},
	})
}

func TestCommitIsSeenBehindEveryKindOfQuote(t *testing.T) {
	for _, part := range []string{
		`e'a''\'; BEGIN'`, `'\'`, `type'\'`, `"'; BEGIN"`, "$é1$'; BEGIN$é1$", "$1, $2", "a$b$",
		"/* /* */ '; BEGIN */", "-- '; BEGIN\n", "1 - 1 / 1", "begin, atomic",
	} {
		expectKinds(t, OfPostgres, map[Kind][]string{
			Work:      {"SELECT " + part + ", ';'; ;\n"},
			MayCommit: {"SELECT " + part + ", ';'; COMMIT; ;\n"},
		})
	}
}

func TestCommentInsideBeginAtomicHidesNoFunctionBody(t *testing.T) {
	expectKinds(t, OfPostgres, map[Kind][]string{
		Work: {"CREATE FUNCTION f() RETURNS int Begin /* a */\nAtomic SELECT 1; End;"},
	})
}
