// The contract of fenced work: the table that all clients share, and the differential test.
// CONTRACT_FIRST and CONTRACT_PROGRAMS choose the seeds of the random programs.

package tests

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

var contract = checkout + "/lockd/client/contract/"

func columns(line string) []string {
	fields := strings.Split(line, "|")
	for i := range fields {
		fields[i] = strings.TrimSpace(fields[i])
	}
	return fields
}

func list[T any](values []T) string {
	return cmp.Or(strings.ReplaceAll(strings.Trim(fmt.Sprint(values), "[]"), " ", ","), "-")
}

func accepts(pattern, value string) bool {
	return pattern == "*" || slices.Contains(strings.Split(pattern, "/"), value)
}

// scenarios returns the rows of a table that concern a database.
func scenarios(t *testing.T, file string, d *database) (rows [][]string) {
	server := map[string]string{"pgx": "postgres", "mysql": "mariadb"}[d.driver]
	for line := range strings.Lines(string(must(os.ReadFile(contract + file)))) {
		row := columns(line)
		if row[0] != "" && row[0][0] != '#' && (row[1] == "both" || row[1] == server) {
			rows = append(rows, row)
		}
	}
	equal(t, len(rows) > 0, true)
	return rows
}

func randomPrograms(count string, flags ...string) string {
	return run(command("python3", append([]string{contract + "programs.py",
		"--first", cmp.Or(os.Getenv("CONTRACT_FIRST"), "0"),
		"--count", cmp.Or(os.Getenv("CONTRACT_PROGRAMS"), count)}, flags...)...))
}

func TestScenariosOfTheContractHold(t *testing.T) {
	i := newInterpreter(t)
	for _, row := range scenarios(t, "scenarios.txt", i.database) {
		got := i.run(row[2], true)
		if got.isCut {
			row[3] = got.failure()
		}
		if !accepts(row[3], got.ending) || !accepts(row[4], list(got.records)) ||
			!accepts(row[5], list(got.rows)) {
			t.Errorf("%s: got %v (%v), want %q", row[0], got.result, got.err, row[3:])
		}
	}
}

func TestRandomProgramsHaveTheSameResultsWithAndWithoutLockd(t *testing.T) {
	i, counts := newInterpreter(t), map[string]int{}
	for line := range strings.Lines(randomPrograms("135")) {
		row := columns(line)
		direct, fenced := i.run(row[1], false), i.run(row[1], true)
		if direct.ending == "rolled-back" {
			direct.ending = fenced.failure()
		}
		switch {
		case direct.String() == fenced.String():
			counts["equal"]++
		case isExcused(direct, fenced):
			counts["excused"]++
		default:
			counts["different"]++
			t.Errorf("seed %s: %s\ndirect: %v (%v)\nfenced: %v (%v)",
				row[0], row[1], direct.result, direct.err, fenced.result, fenced.err)
		}
	}
	t.Log(counts)
	equal(t, counts["equal"] > 0, true)
}

// failure returns the ending of a block that has committed nothing. FencedPgx does not see the
// work's statements, so without its connection it cannot exclude a COMMIT among them.
func (e *execution) failure() string {
	if e.isCut {
		return "unknown"
	}
	return "rolled-back"
}

// isExcused reports whether a difference is one of the contract's exceptions. The fenced run
// must have failed, and have committed nothing but the unrelated requests.
func isExcused(direct, fenced *execution) bool {
	at := fenced.excusedAt
	if at < 0 || at > len(direct.records) || !slices.Equal(direct.records[:at], fenced.records[:at]) {
		return false
	}
	return (fenced.ending == fenced.failure() || fenced.ending == "raised") &&
		slices.Equal(fenced.rows, fenced.unrelated)
}
