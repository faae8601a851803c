// Work that outlives the block of its lock, and the outcome of work that lockd does not see.

package tests

import (
	"context"
	"database/sql"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

type blockWork = func(context.Context, *lockd.Lock) error

// inherit runs a block of the job's lock, and returns the context that a goroutine would inherit.
func (j *job) inherit(parent context.Context, work blockWork) (inherited context.Context) {
	check(j.lock.Unlock(parent))
	var block sync.WaitGroup
	block.Go(func() {
		defer func() { recover() }()
		j.client.WithLock(parent, j.lock.Name(), func(ctx context.Context, lock *lockd.Lock) error {
			inherited = context.WithoutCancel(ctx)
			return work(ctx, lock)
		})
	})
	block.Wait()
	return inherited
}

func succeed(context.Context, *lockd.Lock) error { return nil }

// expectUnfenced checks that each kind of call reaches the guard rule without a ticket.
func (j *job) expectUnfenced(t *testing.T, ctx context.Context) {
	t.Helper()
	prepared := must(j.db.PrepareContext(ctx, j.write))
	defer prepared.Close()
	write := func(tx *sql.Tx) error { return failure(tx.ExecContext(ctx, j.write)) }
	for _, err := range []error{
		failure(j.db.ExecContext(ctx, j.write)), failure(prepared.ExecContext(ctx)),
		failure(number(j.db.QueryRowContext(ctx, j.write+" RETURNING position"))),
		transact(ctx, j.db, nil, write),
	} {
		equal(t, lockd.RefusalOf(err), lockd.ErrNoTicket)
	}
}

func TestWorkAfterANormalEndInsideWithoutLocksRunsWithoutTheLock(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		var inFenced context.Context
		j.expectUnfenced(t, j.inherit(unlocked, func(ctx context.Context, lock *lockd.Lock) error {
			return pgxPool(t).fenced(ctx, lock, func(ctx context.Context, _ executor) error {
				inFenced = context.WithoutCancel(ctx)
				return nil
			})
		}))
		j.expectUnfenced(t, inFenced)
	})
}

func TestWorkOfAFormerLeaderIsRefused(t *testing.T) {
	j := newJob(t, "pgx")
	check(j.lock.Unlock(t.Context()))
	var inTerm context.Context
	check(j.client.RunAsLeader(unlocked, j.lock.Name(), nil,
		func(ctx context.Context, _ *lockd.Lock) error {
			inTerm = context.WithoutCancel(ctx)
			return failure(j.db.ExecContext(ctx, j.write))
		}))
	expect(t, failure(j.db.ExecContext(inTerm, "SELECT 2")), lockd.ErrUnlocked)
	j.expectUnfenced(t, lockd.WithoutLocks(inTerm))
}

func TestWorkAfterAnyOtherEndIsRefused(t *testing.T) {
	j := newJob(t, "pgx")
	for _, fail := range []blockWork{
		func(context.Context, *lockd.Lock) error { return errWork },
		func(context.Context, *lockd.Lock) error { panic(errWork) },
		func(context.Context, *lockd.Lock) error { runtime.Goexit(); return nil },
	} {
		err := failure(j.db.ExecContext(j.inherit(unlocked, fail), "SELECT 2"))
		expect(t, err, lockd.ErrUnlocked)
		contains(t, err, "its block failed")
	}
	var lent context.Context
	j.inherit(unlocked, func(ctx context.Context, lock *lockd.Lock) error {
		lent = lock.Lend(ctx)
		return nil
	})
	expect(t, failure(j.db.ExecContext(lent, "SELECT 2")), lockd.ErrUnlocked)
	closed := j.inherit(unlocked, func(context.Context, *lockd.Lock) error {
		return j.client.Close()
	})
	expect(t, failure(j.db.ExecContext(closed, "SELECT 2")), lockd.ErrClosed)
}

func TestWorkAfterALossThatOnlyTheReleaseFindsIsRefused(t *testing.T) {
	j := newJob(t, "pgx")
	holder, network := connectThrough(t, lockd.Config{})
	var inherited context.Context
	err := holder.WithLock(unlocked, t.Name(), func(ctx context.Context, lock *lockd.Lock) error {
		inherited = ctx
		network.cut()
		defer network.mend()
		check(breakLock(t.Name(), "--now"))
		return lock.UnlockNoWait()
	})
	expect(t, err, lockd.ErrLost)
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	expect(t, failure(j.db.ExecContext(inherited, "SELECT 2")), lockd.ErrLost)
}

func TestLeaderReportsALossThatOnlyTheReleaseFinds(t *testing.T) {
	holder, network := connectThrough(t, lockd.Config{})
	err := holder.RunAsLeader(t.Context(), t.Name(), nil, func(_ context.Context, lock *lockd.Lock) error {
		network.cut()
		defer network.mend()
		check(breakLock(t.Name(), "--now"))
		return lock.UnlockNoWait()
	})
	expect(t, err, lockd.ErrLost)
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
}

func TestJoinedTransactionStaysFencedAfterItsBlock(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		j.db.SetMaxOpenConns(2)
		var tx *sql.Tx
		ctx := j.inherit(unlocked, func(ctx context.Context, _ *lockd.Lock) (err error) {
			tx, err = j.db.BeginTx(ctx, nil)
			return err
		})
		j.expectUnfenced(t, ctx)
		must(tx.ExecContext(ctx, j.write))
		check(tx.Commit())
		equal(t, j.written(), 1)
	})
}

func TestNewGrantReplacesOnlyEndedGrantsOfItsName(t *testing.T) {
	j, ctx := newJob(t, "pgx"), t.Context()
	names := []string{t.Name() + "/a", t.Name() + "/b"}
	both := must(j.client.LockAll(ctx, names))
	ctx = both.Lend(ctx)
	check(both.Unlock(ctx))
	ctx = must(j.client.Lock(ctx, names[0])).Context()
	expect(t, failure(j.db.ExecContext(ctx, "SELECT 2")), lockd.ErrUnlocked)
	ctx = must(j.client.Lock(ctx, names[1])).Context()
	must(j.db.ExecContext(ctx, "SELECT 2"))

	first := must(j.client.Lock(ctx, t.Name(), lockd.Permits(2)))
	ctx = must(j.client.Lock(first.Context(), t.Name(), lockd.Permits(2))).Context()
	first.SimulateLoss()
	expect(t, failure(j.db.ExecContext(ctx, "SELECT 2")), lockd.ErrLost)
}

func TestLateStatementsLogOneWarningInAProcess(t *testing.T) {
	d := postgres()
	late := role("late", sharedCell().config("client"), fmt.Sprintf(d.dsn, d.gateway))
	log := run(late)
	equal(t, strings.Count(log, "is not fenced"), 1)
	equal(t, strings.Contains(log, "late/0") && strings.Contains(log, "Lock.Lend"), true)
}

// playLate writes the default log to the standard output.
func playLate() {
	ctx, logged := unlocked, make(chan struct{}, 3)
	slog.SetDefault(slog.New(handler(func(record slog.Record) {
		fmt.Println(record.Message)
		logged <- struct{}{}
	})))
	client := must(lockd.Config{File: os.Args[1], TTL: patience, Timeout: patience}.Connect(ctx))
	defer client.Close()
	db := must(lockd.Open("pgx", os.Args[2]))
	for i := range cap(logged) {
		var late context.Context
		name := fmt.Sprint("late/", i)
		check(client.WithLock(ctx, name, func(ctx context.Context, _ *lockd.Lock) error {
			late = ctx
			return nil
		}))
		must(db.ExecContext(late, "SELECT 2"))
	}
	select {
	case <-logged:
	case <-time.After(patience):
	}
}

func TestTransactionThatDelaysAReleaseIsLoggedWithTheRemedy(t *testing.T) {
	j, messages := newJob(t, "pgx"), make(chan string, 100)
	client := sharedCell().connect(t, lockd.Config{
		Logger: slog.New(handler(func(record slog.Record) { messages <- record.Message })),
	})
	var tx *sql.Tx
	ctx := t.Context()
	check(client.WithLock(ctx, t.Name(), func(ctx context.Context, _ *lockd.Lock) (err error) {
		tx, err = j.db.BeginTx(ctx, nil)
		return err
	}))
	defer tx.Rollback()
	want := fmt.Sprintf("lock %q is still held", t.Name())
	for !strings.Contains(receive(t, messages), want) {
	}
}

func TestLossHasNoOutcomeUnlessLockdSawTheWork(t *testing.T) {
	j := newJob(t, "pgx")
	refuse := func(ctx context.Context, lock *lockd.Lock) error {
		lock.SimulateLoss()
		return failure(j.db.ExecContext(ctx, j.write))
	}
	for name, c := range map[string]struct {
		work blockWork
		want lockd.Outcome
	}{
		"nothing":   {succeed, lockd.Unknown},
		"own error": {func(context.Context, *lockd.Lock) error { return errWork }, lockd.Unknown},
		"refusal":   {refuse, lockd.RolledBack},
		"ticket": {func(ctx context.Context, lock *lockd.Lock) error {
			lock.Ticket()
			return refuse(ctx, lock)
		}, lockd.Unknown},
	} {
		var held *lockd.Lock
		lose := func(ctx context.Context, lock *lockd.Lock) error {
			held = lock
			defer lock.SimulateLoss()
			return c.work(ctx, lock)
		}
		err := j.client.WithLock(t.Context(), t.Name(), lose)
		for _, err := range []error{err, held.Err(), held.Unlock(t.Context()), held.UnlockNoWait()} {
			if got := lockd.OutcomeOf(err); got != c.want {
				t.Errorf("%s: %v has the outcome %v, want %v", name, err, got, c.want)
			}
		}
	}
	fail := func(context.Context, *lockd.Lock) error { return errWork }
	equal(t, j.client.WithLock(t.Context(), t.Name(), fail), errWork)
}
