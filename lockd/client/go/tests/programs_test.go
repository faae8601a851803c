// The interpreter for the programs of lockd/client/contract, whose README explains the steps.

package tests

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"lockd.invalid/lockd"
)

const (
	firstUnrelatedRow = 101
	rowsPerRun        = 1000
)

type step struct {
	kind  string
	rows  []int
	inner []step
}

// parseSteps reads steps up to a closing parenthesis, and returns the words after it.
func parseSteps(words []string) (steps []step, rest []string) {
	for len(words) > 0 {
		word := words[0]
		if words = words[1:]; word == ")" {
			break
		} else if word == "-" {
			continue
		}
		kind, rows, hasRows := strings.Cut(word, ":")
		s := step{kind: strings.TrimSuffix(kind, "(")}
		if hasRows {
			for row := range strings.SplitSeq(rows, ",") {
				s.rows = append(s.rows, must(strconv.Atoi(row)))
			}
		} else if s.kind != kind {
			s.inner, words = parseSteps(words)
		}
		steps = append(steps, s)
	}
	return steps, words
}

type result struct {
	ending  string
	records []string
	rows    []int
}

func (r result) String() string { return fmt.Sprint(r.ending, " ", r.records, " ", r.rows) }

// An interpreter runs programs.
type interpreter struct {
	t      *testing.T
	client *lockd.Client
	*database
	admin         *sql.DB
	direct, gated blocks
}

func newInterpreter(t *testing.T) *interpreter {
	d := postgres()
	return &interpreter{
		t, connect(t), d, d.open(t, d.admin),
		pgxBlocks(t, fmt.Sprintf(d.dsn, d.port)), pgxBlocks(t, fmt.Sprintf(d.dsn, d.gateway)),
	}
}

// lastRun gives each run its own range of keys, which is cheaper than emptying the table.
var lastRun atomic.Int64

// An execution is one run of a program.
type execution struct {
	*interpreter
	blocks
	table string
	base  int64
	lock  *lockd.Lock // nil in the direct run
	inner int         // the number of inner locks so far
	used  txn         // the object of the outermost block
	err   error

	result
	unrelated []int // the rows of the unrelated requests that the program has reached
	hasEnded  bool  // the program has ended its transaction
	isCut     bool  // the program has had its connection ended
	troubled  bool  // the program has caught an error
	// excusedAt is the number of records at the point from which the contract lets the fenced run
	// differ, or -1.
	excusedAt int
}

func (i *interpreter) run(program string, isFenced bool) *execution {
	e := &execution{interpreter: i, blocks: i.direct, table: "plain_items", excusedAt: -1}
	e.base = lastRun.Add(1) * rowsPerRun
	if isFenced {
		e.blocks, e.table, e.lock = i.gated, "items", i.acquire("outer")
	}
	steps, _ := parseSteps(strings.Fields(program))
	var after []step
	if end := slices.IndexFunc(steps, func(s step) bool { return s.kind == "end" }); end >= 0 {
		steps, after = steps[:end], steps[end+1:]
	}
	e.err = e.block(e.lock, func(tx txn) error {
		e.used = tx
		return e.steps(tx, steps)
	})
	if e.err == nil {
		e.err = e.steps(e.used, after)
	}
	if isFenced {
		if err := e.lock.Unlock(i.t.Context()); e.err == nil {
			e.err = err
		}
	}
	e.ending, e.rows = e.classify(), e.committedRows()
	return e
}

func (i *interpreter) acquire(name string) *lockd.Lock {
	ctx, cancel := context.WithTimeout(i.t.Context(), patience)
	defer cancel()
	return must(i.client.Lock(ctx, "items/"+name))
}

func (e *execution) classify() string {
	switch {
	case e.err == nil:
		return "ok"
	case errors.Is(e.err, errWork):
		if e.lock != nil && (lockd.OutcomeOf(e.err) == lockd.Unknown) != (e.hasEnded || e.isCut) {
			return "raised with the outcome " + lockd.OutcomeOf(e.err).String()
		}
		return "raised"
	case e.lock != nil:
		return strings.ReplaceAll(lockd.OutcomeOf(e.err).String(), " ", "-")
	}
	return "rolled-back"
}

func (e *execution) committedRows() (found []int) {
	const query = "SELECT id - %d FROM %s WHERE id BETWEEN %[1]d AND %[3]d ORDER BY id"
	rows := must(e.admin.Query(fmt.Sprintf(query, e.base, e.table, e.base+rowsPerRun-1)))
	for rows.Next() {
		var row int
		check(rows.Scan(&row))
		found = append(found, row)
	}
	check(rows.Err())
	return found
}

func (e *execution) steps(tx txn, steps []step) error {
	for _, s := range steps {
		if err := e.step(tx, s); err != nil {
			return err
		}
	}
	return nil
}

func (e *execution) step(tx txn, s step) error {
	switch s.kind {
	case "put":
		return tx.exec(e.insert(s.rows...))
	case "try", "late":
		e.record(tx.exec(e.insert(s.rows...)))
	case "batch":
		return tx.batch(e.insert, s.rows)
	case "reuse":
		return e.reuse(tx, s.rows)
	case "fail":
		return e.fail(tx, s.inner)
	case "read":
		const query = "SELECT count(*) FROM %s WHERE id BETWEEN %d AND %d"
		count, err := tx.number(fmt.Sprintf(query, e.table, e.base, e.base+99))
		if err == nil {
			e.records = append(e.records, fmt.Sprint(count))
		}
		return err
	case "keep", "undo":
		return tx.savepoint(s.kind == "keep", func(tx txn) error { return e.steps(tx, s.inner) })
	case "nest":
		return e.nest(tx, s.inner)
	case "commit", "rollback":
		e.hasEnded = true
		return tx.exec(s.kind)
	case "deadlock":
		e.troubled = true
		e.loseDeadlock(e.t, e.admin, tx.exec)
	case "disconnect":
		e.troubled = true
		e.disconnect(tx)
	case "other":
		e.unrelated = append(e.unrelated, s.rows...)
		expect(e.t, receive(e.t, background(func() error { return e.other(s.rows) })))
	case "bare":
		e.record(receive(e.t, background(func() error { return e.execute(e.insert(s.rows...)) })))
	case "lose":
		check(breakLock(e.lock.Name(), "--now"))
		receive(e.t, e.lock.Context().Done())
	case "raise":
		return errWork
	default:
		panic("unknown step " + s.kind)
	}
	return nil
}

func (e *execution) insert(rows ...int) string {
	var values []string
	for _, row := range rows {
		values = append(values, fmt.Sprintf("(%d)", e.base+int64(row)))
	}
	return "INSERT INTO " + e.table + " VALUES " + strings.Join(values, ", ")
}

func (e *execution) record(err error) {
	if err == nil {
		e.records = append(e.records, "ok")
	} else {
		e.records, e.troubled = append(e.records, "failed"), true
	}
}

func (e *execution) excuse() {
	if e.excusedAt < 0 {
		e.excusedAt = len(e.records)
	}
}

func (e *execution) nest(tx txn, steps []step) error {
	if e.lock != nil {
		e.inner++
		lock := e.acquire(fmt.Sprint("inner-", e.inner))
		defer lock.Unlock(e.t.Context())
		if err := tx.join(lock); err != nil {
			if e.troubled {
				e.excuse()
			}
			return err
		}
	}
	return e.steps(tx, steps)
}

func (e *execution) reuse(tx txn, rows []int) error {
	id := new(int64)
	values := []any{id}
	for _, row := range rows {
		*id = e.base + int64(row)
		err := tx.execWith("INSERT INTO "+e.table+" VALUES ("+e.placeholder()+")", values)
		if *id = e.base + 99; err != nil {
			return err
		}
	}
	return nil
}

var errInner = errors.New("the inner block failed")

func (e *execution) fail(tx txn, steps []step) error {
	if e.lock == nil {
		return e.step(tx, step{kind: "undo", inner: steps})
	}
	e.inner++
	lock := e.acquire(fmt.Sprint("inner-", e.inner))
	defer lock.Unlock(e.t.Context())
	e.excuse() // the client rolls back the whole transaction
	err := e.used.nested(lock, func() error { return cmp.Or(e.steps(tx, steps), errInner) })
	if errors.Is(err, errInner) && !e.troubled {
		return nil
	}
	return err
}

func (e *execution) other(rows []int) error {
	var lock *lockd.Lock
	if e.lock != nil {
		lock = e.acquire("other")
		defer lock.Unlock(e.t.Context())
	}
	return e.block(lock, func(tx txn) error { return tx.exec(e.insert(rows...)) })
}

// disconnect does nothing if the transaction can no longer say which connection it has.
func (e *execution) disconnect(tx txn) {
	own, kill := "SELECT pg_backend_pid()", "SELECT pg_terminate_backend(%d)"
	count := "SELECT count(*) FROM pg_stat_activity WHERE pid = %d"
	if e.driver == "mysql" {
		own, kill = "SELECT connection_id()", "KILL %d"
		count = "SELECT count(*) FROM information_schema.processlist WHERE id = %d"
	}
	id, err := tx.number(own)
	if err != nil {
		return
	}
	must(e.admin.Exec(fmt.Sprintf(kill, id)))
	eventually(e.t, "the connection has ended", func() bool {
		return must(number(e.admin.QueryRow(fmt.Sprintf(count, id)))) == 0
	})
	e.isCut = true
	tx.exec("SELECT 1")
}

// loseDeadlock makes a transaction the victim of a deadlock, and reports whether it became one.
// PostgreSQL chooses the transaction with the shorter timeout, and MariaDB the smaller one.
func (d *database) loseDeadlock(t *testing.T, admin *sql.DB, execute executor) bool {
	const count = "UPDATE counters SET n = n + 1 WHERE id "
	if execute(count+"= 1") != nil {
		return false
	}
	rival := must(admin.Begin())
	if d.driver != "mysql" {
		must(rival.Exec("SET LOCAL deadlock_timeout = '10min'"))
	}
	must(rival.Exec(count + ">= 100"))
	done := background(func() error {
		defer rival.Rollback()
		return failure(rival.Exec(count + "= 1"))
	})
	if d.driver != "mysql" { // PostgreSQL searches for a cycle only once in each wait
		eventually(t, "the rival waits", func() bool {
			const waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
			return must(number(admin.QueryRow(waiting))) > 0
		})
	}
	err := execute(count + "= 100")
	expect(t, receive(t, done))
	return strings.Contains(strings.ToLower(fmt.Sprint(err)), "deadlock")
}

func number(row lockd.PgxRow) (value int64, err error) {
	err = row.Scan(&value)
	return value, err
}
