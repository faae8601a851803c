package sqltext

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// postgresKinds has the kind for the effects of each row of the table that all clients share.
var postgresKinds = map[string][]Kind{
	"work": {Work}, "setting": {Setting, Inert}, "begin": {Begin}, "commit": {Commit},
	"rollback": {Rollback}, "savepoint": {Work}, "undo": {Rollback}, "lock": {LockTable},
	"ddl": {Work},

	"work,work": {Work}, "ddl,work": {Work}, "ddl,ddl": {Work}, "setting,work": {Work},
	"lock,work": {Work}, "undo,setting": {Rollback},
	"work,commit": {MayCommit}, "begin,work,commit": {MayCommit},
	"commit,work": {Mixed}, "rollback,work": {Mixed}, "undo,work": {Mixed},
}

// mysqlKinds is postgresKinds for single statements. After any MayCommit, the server is asked.
var mysqlKinds = map[string][]Kind{
	"work": {Work, Minor}, "setting": {Setting, Minor}, "savepoint": {Minor}, "commit": {Commit},
	"rollback": {Rollback}, "undo": {Rollback},
	"begin": {MayCommit}, "lock": {MayCommit}, "ddl": {MayCommit}, "mode": {MayCommit},
	"opaque": {MayCommit},
}

func TestClassifiersAgreeWithTheSharedTable(t *testing.T) {
	file, err := os.ReadFile("../../../contract/statements.txt")
	if err != nil {
		t.Fatal(err)
	}
	rows := regexp.MustCompile(`(?m)^([^#\s]+) +(\S+) +\S+ +(.*)$`)
	found := rows.FindAllStringSubmatch(string(file), -1)
	if len(found) == 0 {
		t.Fatal("the table has no rows")
	}
	for _, row := range found {
		servers, effects := row[1], row[2]
		text := strings.NewReplacer("<LF>", "\n", "<CR>", "\r").Replace(row[3])
		if servers == "all" || servers == "postgres" {
			if got := OfPostgres(text); !slices.Contains(postgresKinds[effects], got) {
				t.Errorf("PostgreSQL: %q has the kind %d, but the effects %s", text, got, effects)
			}
		}
		want := mysqlKinds[effects]
		if strings.Contains(strings.TrimRight(text, ";\n"), ";") {
			want = []Kind{MayCommit}
		}
		if got := OfMySQL(text); servers != "postgres" && !slices.Contains(want, got) {
			t.Errorf("MySQL: %q has the kind %d, but the effects %s", text, got, effects)
		}
	}
}
