// The state of a wrapped connection's session after an interruption, a loss, and maintenance.

package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"lockd.invalid/lockd"
)

// A hooked connector calls a function before and after each statement that reaches its driver.
type (
	hooked struct {
		driver.Connector
		hook func(text string)
	}
	hookedConn struct {
		driver.Conn
		hook func(text string)
	}
	hookedRows struct {
		driver.Rows
		hook func(text string)
	}
)

func (c hooked) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	return hookedConn{conn, c.hook}, err
}

func (c hookedConn) ExecContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Result, error) {
	c.hook(text)
	defer c.hook(text)
	return c.Conn.(driver.ExecerContext).ExecContext(ctx, text, values)
}

func (c hookedConn) QueryContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Rows, error) {
	c.hook(text)
	rows, err := c.Conn.(driver.QueryerContext).QueryContext(ctx, text, values)
	return hookedRows{rows, c.hook}, err
}

func (r hookedRows) Close() error {
	defer r.hook("")
	return r.Rows.Close()
}

// interruptAt interrupts a statement under a lock at one call of the driver, and then checks the
// connection's next use. It reports whether the statement has that many calls.
func (j *job) interruptAt(t *testing.T, call int, text string, interrupt func(cancel func())) bool {
	lock := must(j.client.Lock(t.Context(), j.lock.Name()))
	ctx, cancel := context.WithCancel(lock.Lend(t.Context()))
	defer cancel()
	remaining, interrupted := -1, ""
	hook := func(text string) {
		if remaining--; remaining == 0 {
			interrupted = text
			interrupt(cancel)
		}
	}
	// database/sql leaks a connection after a panic in a query, so the test takes its place.
	conn := must(lockd.NewConnector(hooked{j.connector(j.gateway), hook}).Connect(ctx))
	defer conn.Close()
	execute := func(ctx context.Context, text string) error {
		return failure(conn.(driver.ExecerContext).ExecContext(ctx, text, nil))
	}
	check(execute(ctx, "SELECT 1"))
	var statement sync.WaitGroup
	statement.Go(func() {
		defer func() { recover() }()
		if remaining = call; !strings.Contains(text, "RETURNING") {
			execute(ctx, text)
		} else if rows, err := conn.(driver.QueryerContext).QueryContext(ctx, text, nil); err == nil {
			rows.Close()
		}
	})
	statement.Wait()
	isReached := remaining <= 0
	remaining = -1

	check(lock.Unlock(t.Context()))
	expect(t, lock.Err(), lockd.ErrUnlocked)
	e := execution{interpreter: &interpreter{admin: j.open(t, j.admin)}, table: "plain_items"}
	defer e.admin.Close()
	e.base = lastRun.Add(1) * rowsPerRun
	if err := execute(unlocked, j.write); lockd.RefusalOf(err) != lockd.ErrNoTicket {
		// Drivers close the connection of a cancelled call, and the wrapper that of a failed rollback.
		if mayBeClosed := ctx.Err() != nil || interrupted == "ROLLBACK"; err == nil || !mayBeClosed {
			t.Errorf("after call %d of %q, a write without the lock got %v", call, text, err)
		}
	} else if err := execute(unlocked, e.insert(1)); err != nil || len(e.committedRows()) != 1 {
		t.Errorf("after call %d of %q, an autocommit write was not committed: %v", call, text, err)
	}
	return isReached
}

func TestInterruptionAtAnyCallLeavesNoTransactionTicketOrLock(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		check(j.lock.Unlock(t.Context()))
		for text, interrupt := range map[string]func(func()){
			j.write:                         func(func()) { panic(errWork) },
			j.write + " RETURNING position": func(func()) { runtime.Goexit() },
			j.write + ";":                   func(cancel func()) { cancel() },
			"VACUUM items":                  func(func()) { panic(errWork) },
		} {
			if j.driver == "mysql" && text == "VACUUM items" {
				continue
			}
			call := 1
			for j.interruptAt(t, call, text, interrupt) {
				call++
			}
			equal(t, call > 4, true)
		}
	})
}

// A panickingPool stands for a pool of pgx whose tracer panics.
type panickingPool struct{}

func (panickingPool) BeginTx(context.Context, pgx.TxOptions) (pgx.Tx, error) { panic(errWork) }

func TestPanicAtTheBeginningOfFencedDoesNotKeepTheLock(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	func() {
		defer func() { equal[any](t, recover(), errWork) }()
		lockd.FencedPgx(t.Context(), lock, panickingPool{}, nil)
	}()
	check(lock.Unlock(t.Context()))
	expect(t, lock.Err(), lockd.ErrUnlocked)
}

func TestCancelledTransactionOfPgxStillCostsItsConnection(t *testing.T) {
	j := newJob(t, "pgx")
	ctx, cancel := context.WithCancel(t.Context())
	must(j.db.BeginTx(ctx, nil))
	cancel()
	eventually(t, "the connection is discarded", func() bool {
		return j.db.Stats().OpenConnections == 0
	})
}

func (j *job) expectSessionToEndAfterALoss(t *testing.T, db *sql.DB) {
	take := fmt.Sprintf("SELECT pg_try_advisory_lock(%d)::int", j.order)
	if j.driver == "mysql" {
		take = fmt.Sprintf("SELECT get_lock('%d', 0)", j.order)
	}
	conn, rival := must(db.Conn(j.ctx)), j.open(t, j.admin)
	equal(t, must(number(conn.QueryRowContext(j.ctx, take))), 1)
	j.lock.SimulateLoss()
	expect(t, failure(conn.ExecContext(j.ctx, "SELECT 1")), lockd.ErrLost)
	must(conn.ExecContext(lockd.WithoutLocks(j.ctx), "SELECT 1"))
	equal(t, must(number(rival.QueryRow(take))), 0)
	check(conn.Close())
	equal(t, db.Stats().OpenConnections, 0)
	eventually(t, "the session's lock is free", func() bool {
		return must(number(rival.QueryRow(take))) == 1
	})
}

func TestConnectionThatRefusedWorkAfterALossEndsWhenItIsReturned(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) { j.expectSessionToEndAfterALoss(t, j.db) })
	t.Run("pgxpool", func(t *testing.T) {
		j := newJob(t, "pgx")
		pool := must(pgxpool.New(t.Context(), fmt.Sprintf(j.dsn, j.gateway)))
		t.Cleanup(pool.Close)
		db := openConnector(t, lockd.NewConnector(stdlib.GetPoolConnector(pool)))
		db.SetMaxIdleConns(0)
		j.expectSessionToEndAfterALoss(t, db)
	})
}

func TestConnectionSurvivesARefusalAfterAnUnlock(t *testing.T) {
	j := newJob(t, "pgx")
	check(j.lock.Unlock(t.Context()))
	expect(t, j.exec("SELECT 1"), lockd.ErrUnlocked)
	equal(t, j.db.Stats().Idle, 1)
}

// newTable creates a table that the application owns.
func (j *job) newTable(t *testing.T) string {
	name := fmt.Sprint("owned_", j.order)
	const create = "CREATE SCHEMA %[1]s AUTHORIZATION app; CREATE TABLE %[1]s.t (a int); " +
		"ALTER TABLE %[1]s.t OWNER TO app"
	must(j.open(t, j.admin).Exec(fmt.Sprintf(create, name)))
	return name + ".t"
}

func (j *job) indexes(t *testing.T, table string) int64 {
	const count = "SELECT count(*) FROM pg_index WHERE indrelid = $1::text::regclass"
	return must(number(j.open(t, j.admin).QueryRow(count, table)))
}

func TestStatementThatCannotRunInATransactionIsRefusedOnlyUnderALock(t *testing.T) {
	forPostgresDrivers(t, func(t *testing.T, j *job) {
		table := j.newTable(t)
		create := "-- +goose Up\nCREATE INDEX CONCURRENTLY ON " + table + " (a);"
		inEachWay := func(ctx context.Context) []error {
			rows, err := j.db.QueryContext(ctx, create)
			if err == nil {
				err = rows.Close()
			}
			return []error{
				err, failure(j.db.ExecContext(ctx, create)), failure(j.db.ExecContext(ctx, "VACUUM "+table)),
				failure(must(j.db.PrepareContext(ctx, create)).ExecContext(ctx)),
			}
		}
		for _, err := range inEachWay(j.ctx) {
			expect(t, err, lockd.ErrInvalid)
			contains(t, err, "lock.Login")
		}
		err := transact(j.ctx, j.db, nil, func(tx *sql.Tx) error { return failure(tx.Exec(create)) })
		contains(t, err, "transaction block")
		equal(t, j.indexes(t, table), 0)
		expect(t, errors.Join(inEachWay(lockd.WithoutLocks(j.ctx))...))
		equal(t, j.indexes(t, table), 3)
		j.expectClean(t)
	})
}

func TestStatementsThatLookLikeDDLKeepTheTicketsOfMariaDB(t *testing.T) {
	j := newJob(t, "mysql")
	err := transact(j.ctx, j.db, nil, func(tx *sql.Tx) error {
		for _, statement := range []string{
			"CREATE OR REPLACE TEMPORARY TABLE scratch.t (a int)", "DROP TEMPORARY TABLE scratch.t",
			"ANALYZE UPDATE counters SET n = n WHERE id = 0",
		} {
			must(tx.Exec(statement))
			must(tx.Exec(j.write))
		}
		return errWork
	})
	expect(t, err, errWork)
	j.lock.SimulateLoss()
	equal(t, lockd.OutcomeOf(j.lock.Err()), lockd.RolledBack)
	equal(t, j.written(), 0)
}

func TestNoTicketOutlastsDDLAfterABeginInText(t *testing.T) {
	j := newJob(t, "mysql")
	j.db.SetMaxOpenConns(1)
	conn := must(j.db.Conn(j.ctx))
	for _, statement := range []string{"BEGIN", j.write, "CREATE TABLE IF NOT EXISTS scratch.made (id int)"} {
		must(conn.ExecContext(j.ctx, statement))
	}
	check(conn.Close())
	// The table is guarded, so only a leftover ticket would let this write pass.
	_, err := j.db.ExecContext(lockd.WithoutLocks(t.Context()), j.write)
	if err == nil || !strings.Contains(err.Error(), "FN002") {
		t.Errorf("a write without a lock got the error %v", err)
	}
	equal(t, j.written(), 1)
}
