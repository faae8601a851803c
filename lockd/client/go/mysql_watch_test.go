package lockd

import "testing"

func TestOnlyKnownStatementsAreTrustedToKeepTheirTransaction(t *testing.T) {
	for statement, want := range map[string]bool{
		"UPDATE t SET a = 1;\n":                      false,
		"-- name: Get :one\n/* hint */ (SELECT 1)":   false,
		"ROLLBACK TO SAVEPOINT a":                    false,
		"SET @a = ROW_COUNT()":                       false,
		"ROLLBACK":                                   true,
		"CALL p()":                                   true,
		"UPDATE t SET a = 1; COMMIT":                 true,
		"/*!CREATE TABLE t */ SELECT 1":              true,
		"/*M!CREATE TABLE t */ SELECT 1":             true,
		"--\nCREATE TABLE t\nSELECT 1":               true,
		"SET @a = 1, @@AutoCommit = 1":               true,
		"SET STATEMENT a = 1 FOR DROP TABLE t":       true,
		"SET -- a\nSTATEMENT a = 1 FOR DROP TABLE t": true,
	} {
		if _, mayEnd := classify(statement); mayEnd != want {
			t.Errorf("%q may end its transaction: got %v, want %v", statement, mayEnd, want)
		}
	}
}
