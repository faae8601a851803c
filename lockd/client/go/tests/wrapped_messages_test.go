// The causes and remedies that the errors of a wrapped pool name.

package tests

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"

	"lockd.invalid/lockd"
)

func TestRefusedTextOfSeveralStatementsSaysThatItDidNotRun(t *testing.T) {
	j := newJob(t, "mysql")
	db := must(lockd.Open("mysql", fmt.Sprintf(j.dsn, j.gateway)+"?multiStatements=true"))
	defer db.Close()
	check(j.lock.Unlock(t.Context()))
	name, text := j.lock.Name(), j.write+"; "+j.write
	err := j.client.WithLock(t.Context(), name, func(ctx context.Context, _ *lockd.Lock) error {
		must(db.ExecContext(ctx, j.write))
		err := failure(db.ExecContext(ctx, text))
		expect(t, err, lockd.ErrMisplacedTicket)
		equal(t, lockd.OutcomeOf(err), lockd.Committed)
		check(transact(ctx, db, nil, func(tx *sql.Tx) error { return failure(tx.Exec(text)) }))
		return fmt.Errorf("migration failed (details: %v)", err) // as golang-migrate does
	})
	equal(t, j.written(), 3)
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	for _, want := range []string{
		"did not run", "in a transaction", "one by one", "lockd.WithoutLocks", "earlier fenced work may",
		"lock.Login",
	} {
		contains(t, err, want)
	}
	equal(t, strings.Count(err.Error(), "repeat"), 1)
}

func TestUnavailableFenceDistinguishesRefusedWorkFromCommittedWork(t *testing.T) {
	j := newJob(t, "pgx")
	check(j.exec(j.write))
	err := j.exec("DO $$BEGIN RAISE SQLSTATE 'FN004'; END$$")
	expect(t, err, lockd.ErrFenceUnavailable)
	equal(t, lockd.OutcomeOf(err), lockd.Committed)
	contains(t, err, "try the refused work again")
	contains(t, err, "earlier fenced work has committed")
	contains(t, err, "may have been only a read")
}

func TestRefusedUpdateAfterAReadIsNotToldToDropItsWork(t *testing.T) {
	j := newJob(t, "pgx")
	check(pgxPool(t).fenced(t.Context(), j.lock, func(_ context.Context, execute executor) error {
		return execute("SELECT n FROM counters")
	}))
	j.lock.SimulateLoss()
	err := j.exec(j.write)
	equal(t, j.written(), 0)
	equal(t, lockd.OutcomeOf(err), lockd.Committed)
	contains(t, err, "only a read, so check the data before you repeat or drop the work")
}

func TestRefusalOfASuperuserDoesNotBlameTheOrderOfStatements(t *testing.T) {
	j := newJob(t, "pgx")
	// This gateway has guard rules, and would refuse a real superuser at the login.
	err := j.exec("DO $$BEGIN RAISE 'a superuser' USING errcode = 'FN005'; END$$")
	expect(t, err, lockd.ErrMisplacedTicket)
	contains(t, err, "superuser")
	equal(t, strings.Contains(err.Error(), "present it first"), false)
}

func TestStaleWriteIsNotToldToLeaveItsLock(t *testing.T) {
	j := newJob(t, "pgx")
	j.lock.SimulateLoss()
	contains(t, j.exec(j.write), "lockd.WithoutLocks only to record the failure or for unrelated work")
}
