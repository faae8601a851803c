// The contract of fenced work: the table that all clients share, and the differential test.
// CONTRACT_FIRST and CONTRACT_PROGRAMS choose the seeds of the random programs.

package tests

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"lockd.invalid/lockd"
)

var contract = checkout + "/lockd/client/contract/"

// endingsInGo replaces endings of the table. `defer tx.Rollback()` is a habit in Go, and Fenced
// must not report success for the writes that it discards. pgx.BeginFunc and GORM fail here too.
var endingsInGo = map[string]string{"own rollback is the last step": "rolled-back"}

// hidesStatus has the subjects whose broken connections do not tell whether a statement committed.
var hidesStatus = map[string]bool{
	"pq": true, "traced pgx": true, "mysql": true, "traced mysql": true,
}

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
	for _, s := range subjects {
		t.Run(s.name, func(t *testing.T) {
			i := newInterpreter(t, s)
			for _, row := range scenarios(t, "scenarios.txt", i.database) {
				got, ending := i.run(row[2], true), cmp.Or(endingsInGo[row[0]], row[3])
				if got.mustBeUnknown {
					ending = "unknown"
				}
				if !accepts(ending, got.ending) || !accepts(row[4], list(got.records)) ||
					!accepts(row[5], list(got.rows)) {
					t.Errorf("%s: got %v (%v), want %s %q", row[0], got.result, got.err, ending, row[4:])
				}
			}
		})
	}
}

func TestRandomProgramsHaveTheSameResultsWithAndWithoutLockd(t *testing.T) {
	var interpreters []*interpreter
	for _, s := range subjects {
		interpreters = append(interpreters, newInterpreter(t, s))
	}
	counts := map[string]int{}
	for line := range strings.Lines(randomPrograms("135")) {
		row := columns(line)
		turn := must(strconv.Atoi(row[0])) % len(interpreters)
		direct, fenced := interpreters[turn].run(row[1], false), interpreters[turn].run(row[1], true)
		if fenced.mustBeUnknown {
			equal(t, lockd.OutcomeOf(fenced.err), lockd.Unknown)
			// The rows must still be those of a rollback.
			fenced.ending = strings.Replace(fenced.ending, "unknown", "rolled-back", 1)
		}
		switch {
		case direct.String() == fenced.String():
			counts["equal"]++
		case isExcused(direct, fenced):
			counts["excused"]++
		default:
			counts["different"]++
			t.Errorf("seed %s with %s: %s\ndirect: %v (%v)\nfenced: %v (%v)",
				row[0], subjects[turn].name, row[1], direct.result, direct.err, fenced.result, fenced.err)
		}
	}
	t.Log(counts)
	equal(t, counts["equal"] > 0, true)
}

// isExcused reports whether a difference is one of the contract's exceptions. The fenced run
// must have failed, and have committed nothing but its own commit and the unrelated requests.
func isExcused(direct, fenced *execution) bool {
	at := fenced.excusedAt
	if at < 0 || at > len(direct.records) || !slices.Equal(direct.records[:at], fenced.records[:at]) {
		return false
	}
	var rows []int
	ending := "rolled-back"
	if fenced.committed {
		ending = "committed"
		isUnrelated := func(row int) bool { return row >= firstUnrelatedRow }
		rows = slices.DeleteFunc(slices.Clone(direct.rows), isUnrelated)
	}
	return (fenced.ending == ending || fenced.ending == "raised") &&
		slices.Equal(fenced.rows, append(rows, fenced.unrelated...))
}
