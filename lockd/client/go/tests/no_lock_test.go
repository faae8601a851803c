// A wrapped pool refuses work that has neither a lock nor the mark of WithoutLocks.

package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"regexp"
	"testing"

	"lockd.invalid/lockd"
)

// unlocked is the context of work that needs no lock.
var unlocked = lockd.WithoutLocks(context.Background())

// plainInsert returns a write that no guard rule refuses, and that succeeds only once.
func (j *job) plainInsert() string {
	return fmt.Sprintf("INSERT INTO plain_items VALUES (%d)", -j.order)
}

func expectNoLock(t *testing.T, err error) {
	t.Helper()
	expect(t, err, lockd.ErrNoLock)
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	// The statement did not run, so only earlier work may have committed.
	advice := regexp.MustCompile(`Lend|WithoutLocks|Strict|earlier|unknown`)
	equal(t, list(advice.FindAllString(err.Error(), -1)), "Lend,WithoutLocks,Strict,earlier")
}

func TestEachCallWithoutAContextIsRefusedBeforeItRuns(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		insert, ctx := j.plainInsert(), t.Context()
		test := openConnector(t, lockd.NewTestConnector(j.connector(j.port)))
		named := must(sql.Open(wrapped(j.library), fmt.Sprintf(j.dsn, j.gateway)))
		defer named.Close()
		for _, db := range []*sql.DB{j.db, test, named} {
			prepared, conn := must(db.Prepare(insert)), must(db.Conn(ctx))
			expectNoLock(t, conn.Raw(func(raw any) error { return failure(lockd.DriverConn(ctx, raw)) }))
			expectNoLock(t, failure(conn.ExecContext(ctx, insert)))
			check(conn.Close())
			inTx := func(tx *sql.Tx) error { return failure(tx.Exec(insert)) }
			for _, err := range []error{
				failure(db.Exec(insert)), failure(number(db.QueryRow("SELECT 2"))),
				failure(db.Exec("COMMIT; " + insert)), failure(prepared.Exec()), failure(prepared.Query()),
				transact(ctx, db, nil, inTx), transact(unlocked, db, nil, inTx),
			} {
				expectNoLock(t, err)
			}
			expect(t, errors.Join(db.Ping(), failure(db.Exec("COMMIT")), failure(db.Exec("ROLLBACK"))))
			equal(t, db.Stats().Idle, 1)
		}
		must(j.db.ExecContext(unlocked, insert))
	})
}

func TestForgottenContextFailsItsBlockWithAnUnknownOutcome(t *testing.T) {
	j := newJob(t, "pgx")
	for _, ctx := range []context.Context{t.Context(), unlocked} {
		expectNoLock(t, j.client.WithLock(ctx, t.Name(), func(ctx context.Context, _ *lockd.Lock) error {
			check(must(j.db.BeginTx(ctx, nil)).Rollback())
			return failure(j.db.Exec(j.plainInsert()))
		}))
	}
}

func TestPoolThatIsNotStrictRunsWorkWithoutAContextInEachForm(t *testing.T) {
	j, lax := newJob(t, "pgx"), lockd.Strict(false)
	dsn, inner := fmt.Sprintf(j.dsn, j.gateway), j.connector(j.gateway)
	from := func(d driver.Driver) *sql.DB {
		return sql.OpenDB(must(d.(driver.DriverContext).OpenConnector(dsn)))
	}
	for _, db := range []*sql.DB{
		must(lockd.Open("pgx", dsn, lax)), sql.OpenDB(lockd.NewConnector(inner, lax)),
		sql.OpenDB(lockd.NewTestConnector(inner, lax)), from(lockd.NewDriver(inner.Driver(), lax)),
		from(lockd.NewConnector(inner, lax).Driver()),
	} {
		defer db.Close()
		expect(t, failure(db.Exec("SELECT 2")))
	}
	for _, db := range []*sql.DB{
		from(j.db.Driver()),
		sql.OpenDB(lockd.NewConnector(lockd.NewConnector(inner, lax), lockd.Strict(true))),
	} {
		defer db.Close()
		expectNoLock(t, failure(db.Exec("SELECT 2")))
	}
}

func TestWithoutLocksDropsCancellationOnlyWithALock(t *testing.T) {
	client := connect(t)
	ctx, cancel := context.WithCancel(t.Context())
	marked := lockd.WithoutLocks(lockd.WithoutLocks(ctx))
	exclusive := must(client.Lock(ctx, t.Name()+"/a")).Lend(ctx)
	shared := must(client.Lock(ctx, t.Name()+"/b", lockd.Shared())).Lend(ctx)
	cancel()
	expect(t, marked.Err(), context.Canceled)
	expect(t, errors.Join(lockd.WithoutLocks(exclusive).Err(), lockd.WithoutLocks(shared).Err()))
}

func TestBlockOfASharedLockCountsAsABlock(t *testing.T) {
	j := newJob(t, "pgx")
	read := func(ctx context.Context) error { return failure(j.db.ExecContext(ctx, "SELECT 2")) }
	outlive := func(parent context.Context, work blockWork) (inherited context.Context) {
		j.client.WithLock(parent, t.Name(), func(ctx context.Context, lock *lockd.Lock) error {
			inherited = ctx
			j.expectUnfenced(t, ctx)
			return work(ctx, lock)
		}, lockd.Shared())
		return inherited
	}
	expectNoLock(t, read(outlive(t.Context(), succeed)))
	expect(t, read(outlive(unlocked, succeed)))
	failed := outlive(unlocked, func(context.Context, *lockd.Lock) error { return errWork })
	contains(t, read(failed), "its block failed")
	outlive(failed, succeed) // replaces the failed lock
	outlive(unlocked, func(ctx context.Context, lock *lockd.Lock) error {
		expectNoLock(t, read(j.inherit(ctx, succeed)))
		lock.SimulateLoss()
		expect(t, read(ctx), lockd.ErrLost)
		equal(t, lockd.OutcomeOf(read(ctx)), lockd.Unknown)
		equal(t, lockd.OutcomeOf(lock.Err()), lockd.Unknown)
		return nil
	})
}

func TestSharedGrantDoesNotReplaceAnEndedExclusiveOne(t *testing.T) {
	j := newJob(t, "pgx")
	check(j.lock.Unlock(j.ctx))
	shared := must(j.client.Lock(j.ctx, j.lock.Name(), lockd.Shared()))
	expect(t, failure(j.db.ExecContext(shared.Context(), "SELECT 2")), lockd.ErrUnlocked)
}

func TestWorkAfterANormalEndIsRefusedOutsideWithoutLocks(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		late := j.inherit(t.Context(), succeed)
		for _, err := range []error{
			failure(j.db.ExecContext(late, j.plainInsert())), failure(j.db.BeginTx(late, nil)),
		} {
			expectNoLock(t, err)
			contains(t, err, fmt.Sprintf("the block of lock %q has ended", j.lock.Name()))
		}
		must(j.db.ExecContext(lockd.WithoutLocks(late), j.plainInsert()))
	})
}

func TestAHealthCheckNeedsNoLock(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		for _, probe := range []string{"SELECT 1", " select 1;\n"} {
			equal(t, must(number(j.db.QueryRow(probe))), 1)
		}
		expectNoLock(t, failure(j.db.Exec("SELECT 1 FROM ledger")))
		expectNoLock(t, failure(j.db.Exec("SELECT 1; "+j.write)))
	})
}
