// The table and the random programs for wrapped pools. lockd/client/contract explains the steps.

package tests

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

// parallelPrograms overlaps the time that stale holders wait for their cell.
const parallelPrograms = 6

func inParallel(runs []func()) {
	var all sync.WaitGroup
	places := make(chan struct{}, parallelPrograms)
	for _, run := range runs {
		places <- struct{}{}
		all.Go(func() {
			defer func() { <-places }()
			run()
		})
	}
	all.Wait()
}

func TestScenariosOfWrappedPoolsHold(t *testing.T) {
	client := connect(t)
	var runs []func()
	for i, u := range poolUsers {
		rows := scenarios(t, "pool-scenarios.txt", u.database())
		for j, row := range append(rows, scenarios(t, "block-scenarios.txt", u.database())...) {
			// The short form gives each row to every third library of its server.
			if i/3 != j%3 && os.Getenv("CONTRACT_PROGRAMS") == "" {
				continue
			}
			runs = append(runs, func() {
				got := runOnPool(t, u, client, row[2])
				if !accepts(row[3], got.ending) || !accepts(row[4], list(got.records)) ||
					!accepts(row[5], list(got.rows)) {
					t.Errorf("%s with %s: got %v (%v), want %q", row[0], u.name, got.result, got.err, row[3:])
				}
			})
		}
	}
	inParallel(runs)
}

func TestRandomProgramsOnAWrappedPoolCommitNothingAfterTheSuccessorsAdmission(t *testing.T) {
	client := connect(t)
	var runs []func()
	for line := range strings.Lines(randomPrograms("63", "--pool")) {
		row := columns(line)
		u := poolUsers[must(strconv.Atoi(row[0]))%len(poolUsers)]
		runs = append(runs, func() {
			direct, fenced := runOnPool(t, u, nil, row[1]), runOnPool(t, u, client, row[1])
			isRight := direct.String() == fenced.String()
			if note := fenced.note; note != nil {
				isRight = fmt.Sprint(direct.note) == note.String() &&
					slices.Equal(fenced.rows, slices.Concat(note.rows, fenced.unrelated)) &&
					!slices.Contains(fenced.records[len(note.records):], "ok")
			}
			if !isRight {
				t.Errorf("seed %s with %s: %s\ndirect: %v, noted %v (%v)\nfenced: %v, noted %v (%v)",
					row[0], u.name, row[1], direct.result, direct.note, direct.err,
					fenced.result, fenced.note, fenced.err)
			}
		})
	}
	equal(t, len(runs) > 0, true)
	inParallel(runs)
}

// A poolExecution is one run of a program. Its client is nil in the direct run.
type poolExecution struct {
	*execution
	user    poolUser
	pool    handle
	network *network // of the outer lock's client
	note    *result  // taken after the successor's admission
	ended   string   // the name of the lock whose block has ended last
}

func runOnPool(t *testing.T, u poolUser, client *lockd.Client, program string) *poolExecution {
	d, db, ctx := u.database(), u.open(client != nil), t.Context()
	defer db.Close()
	i := &interpreter{t: t, client: client, database: d, admin: must(sql.Open(d.driver, d.admin))}
	defer i.admin.Close()
	e := &poolExecution{user: u, pool: u.adapt(db, d), execution: &execution{
		interpreter: i, table: "plain_items", base: lastRun.Add(1) * rowsPerRun,
	}}
	steps, _ := parseSteps(strings.Fields(program))
	if holder := client; holder == nil {
		e.err = e.steps(ctx, e.pool, steps)
	} else {
		if strings.Contains(program, "stale") {
			holder, e.network = connectThrough(t, lockd.Config{})
		}
		holder.WithLock(ctx, fmt.Sprint("jobs/", e.base), func(ctx context.Context, l *lockd.Lock) error {
			if e.lock = l; e.network != nil {
				defer e.network.mend()
			}
			e.err = e.steps(ctx, e.pool, steps)
			return e.err
		})
	}
	switch e.err {
	case nil:
		e.ending = "ok"
	case errWork:
		e.ending = "raised"
	default:
		e.ending = "failed"
	}
	e.rows = e.committedRows()
	if len(ownRows(e.rows)) > 0 && lockd.OutcomeOf(e.err) == lockd.RolledBack {
		t.Errorf("%s with %s has committed, but reports a rollback: %v", program, u.name, e.err)
	}
	return e
}

func ownRows(rows []int) []int {
	isUnrelated := func(row int) bool { return row >= firstUnrelatedRow }
	return slices.DeleteFunc(slices.Clone(rows), isUnrelated)
}

func (e *poolExecution) steps(ctx context.Context, h handle, steps []step) error {
	for _, s := range steps {
		if err := e.step(ctx, h, s); err != nil {
			return err
		}
	}
	return nil
}

func (e *poolExecution) step(ctx context.Context, h handle, s step) error {
	tx := txn{
		exec:     func(text string) error { return h.exec(ctx, text) },
		execWith: func(text string, values []any) error { return h.exec(ctx, text, values...) },
		number:   func(query string) (int64, error) { return h.number(ctx, query) },
	}
	e.inner++
	tx = withStatements(tx, e.inner)
	insert := func(ctx context.Context) error {
		e.unrelated = append(e.unrelated, s.rows...)
		return e.pool.exec(ctx, e.insert(s.rows...))
	}
	switch s.kind {
	case "tx":
		return h.transact(ctx, func(h handle) error { return e.steps(ctx, h, s.inner) })
	case "abort":
		err := h.transact(ctx, func(h handle) error { return cmp.Or(e.steps(ctx, h, s.inner), errInner) })
		if errors.Is(err, errInner) {
			return nil
		}
		return err
	case "keep", "undo":
		return tx.savepoint(s.kind == "keep", func(txn) error { return e.steps(ctx, h, s.inner) })
	case "nest":
		return e.locked(ctx, func(ctx context.Context) error { return e.steps(ctx, h, s.inner) })
	case "after", "afterfail", "afterloss", "afterlend":
		return e.steps(e.outlive(ctx, s.kind), h, s.inner)
	case "retake":
		return e.client.WithLock(ctx, e.ended, func(ctx context.Context, _ *lockd.Lock) error {
			return e.steps(ctx, h, s.inner)
		})
	case "interrupt":
		if e.lock != nil {
			e.interrupt(ctx, h, s.rows[0])
		}
		return nil
	case "other":
		return e.locked(e.t.Context(), insert)
	case "bare":
		return insert(unlocked)
	case "audit":
		return insert(e.outlive(unlocked, "after"))
	case "forget":
		e.expectRefusal(e.t.Context(), s)
		return nil
	case "outlive":
		e.expectRefusal(e.outlive(ctx, "after"), s)
		return nil
	case "empty":
		return e.steps(e.t.Context(), h, s.inner)
	case "unlocked":
		return e.steps(lockd.WithoutLocks(ctx), h, s.inner)
	case "lax":
		db := e.user.open(true, lockd.Strict(false))
		defer db.Close()
		return e.steps(ctx, e.user.adapt(db, e.database), s.inner)
	case "ddl":
		return h.exec(ctx, "CREATE TABLE IF NOT EXISTS scratch.made (id int)")
	case "free":
		return insert(lockd.WithoutLocks(ctx))
	case "lose", "stale":
		if e.lock != nil {
			e.handOver(s.kind == "lose")
		}
		e.note = &result{records: slices.Clone(e.records), rows: ownRows(e.committedRows())}
		return nil
	}
	return e.execution.step(tx, s)
}

func (e *poolExecution) locked(ctx context.Context, work func(context.Context) error) error {
	if e.lock == nil {
		return work(ctx)
	}
	var err error // without the outcome that WithLock adds
	name := fmt.Sprint(e.lock.Name(), "/", e.inner)
	result := e.client.WithLock(ctx, name, func(ctx context.Context, _ *lockd.Lock) error {
		err = work(ctx)
		return err
	})
	return cmp.Or(err, result)
}

// expectRefusal checks that a request can neither write nor read. After the loss of the program's
// lock, a request that has inherited that lock is refused for the loss.
func (e *poolExecution) expectRefusal(ctx context.Context, s step) {
	if e.lock == nil {
		return
	}
	mayBeLost := s.kind == "outlive" && e.note != nil
	for _, err := range []error{
		e.pool.exec(ctx, e.insert(s.rows...)), failure(e.pool.number(ctx, "SELECT 2")),
	} {
		if !errors.Is(err, lockd.ErrNoLock) && !(mayBeLost && errors.Is(err, lockd.ErrLost)) {
			e.t.Errorf("%s with %s: got the error %v", s.kind, e.user.name, err)
		}
	}
}

// outlive runs a block of one more lock, and returns the context of that block.
func (e *poolExecution) outlive(ctx context.Context, kind string) context.Context {
	if e.lock == nil {
		return ctx
	}
	e.ended = fmt.Sprint(e.lock.Name(), "/", e.inner)
	e.client.WithLock(ctx, e.ended, func(inner context.Context, lock *lockd.Lock) error {
		switch ctx = inner; kind {
		case "afterfail":
			return errInner
		case "afterloss":
			check(breakLock(lock.Name(), "--now"))
			receive(e.t, lock.Context().Done())
		case "afterlend":
			ctx = lock.Lend(ctx)
		}
		return nil
	})
	return ctx
}

// A panickingValue panics inside the wrapper's transaction if the driver is pgx.
type panickingValue struct{}

func (panickingValue) Value() (driver.Value, error) { panic(errWork) }

// interrupt cancels a statement after a delay, or for every fourth delay makes it panic.
func (e *poolExecution) interrupt(ctx context.Context, h handle, delay int) {
	const update = "UPDATE plain_items SET id = id WHERE id = "
	if delay%4 == 2 {
		defer func() { recover() }()
		h.exec(ctx, update+e.placeholder(), panickingValue{})
		return
	}
	ctx, cancel := context.WithTimeout(ctx, time.Duration(delay)*50*time.Microsecond)
	defer cancel()
	h.exec(ctx, update+"0")
}

func (e *poolExecution) handOver(isKnown bool) {
	if !isKnown {
		e.network.cut()
	}
	var next *lockd.Lock
	eventually(e.t, "the successor has the lock", func() bool {
		breakLock(e.lock.Name(), "--now") // may time out on a busy machine
		next, _ = e.client.TryLock(e.t.Context(), e.lock.Name())
		return next != nil
	})
	if isKnown {
		receive(e.t, e.lock.Context().Done())
	}
	admitSuccessor(e.t, e.database, next)
}

func admitSuccessor(t *testing.T, d *database, next *lockd.Lock) {
	defer next.UnlockNoWait()
	db := must(lockd.Open(d.driver, fmt.Sprintf(d.dsn, d.gateway)))
	defer db.Close()
	eventually(t, "the successor is admitted", func() bool {
		_, err := db.ExecContext(next.Context(), "SELECT 2")
		if err != nil && !errors.Is(err, lockd.ErrFenceUnavailable) {
			t.Error(err)
		}
		return !errors.Is(err, lockd.ErrFenceUnavailable)
	})
}
