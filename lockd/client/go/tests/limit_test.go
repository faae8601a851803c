// The limit on a hold, which replaces a holder that hangs.

package tests

import (
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

// quiet keeps the expected losses out of the tests' output.
var quiet = lockd.Config{Logger: slog.New(slog.DiscardHandler)}

// hang returns a lock with a limit, and an open transaction that has written under it. If a busy
// machine lets the limit pass before the write, it starts again with a longer limit.
func hang(t *testing.T, client *lockd.Client, db *sql.DB, order int) (*lockd.Lock, *sql.Tx) {
	check(db.Ping())
	for limit := 500 * time.Millisecond; ; limit *= 2 {
		lock := must(client.Lock(t.Context(), lockOf(order), lockd.AtMost(limit)))
		tx := must(db.Begin())
		t.Cleanup(func() { tx.Rollback() })
		_, err := tx.ExecContext(lock.Lend(t.Context()), entry(order, lock.Token()))
		if !errors.Is(err, lockd.ErrLost) {
			expect(t, err)
			return lock, tx
		}
		tx.Rollback()
	}
}

func TestHolderThatHangsInATransactionIsReplacedAtItsLimit(t *testing.T) {
	for name, hasUnlocked := range map[string]bool{"before Unlock": false, "after Unlock": true} {
		t.Run(name, func(t *testing.T) {
			j := newJob(t, "pgx") // its lock has no limit, and must survive
			order, name := newOrder()
			successors, successor := j.openAt(t, j.gateway), connect(t)
			hung, tx := hang(t, j.client, j.db, order)
			equal(t, j.hasOpenWrite(t, order), true)
			if hasUnlocked {
				if err := hung.Unlock(t.Context()); err != nil { // the limit has already passed
					expect(t, err, lockd.ErrHeldTooLong)
				}
			}

			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			next := must(successor.Lock(ctx, name))
			must(successors.ExecContext(next.Lend(ctx), entry(order, next.Token())))
			eventually(t, "the fence has ended the hung transaction", func() bool {
				return !j.hasOpenWrite(t, order)
			})

			err := tx.Commit()
			expect(t, err, lockd.ErrLost, lockd.ErrHeldTooLong)
			contains(t, err, "AtMost(")
			equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
			expectLedger(t, j.database, order, next)
			contains(t, hung.Unlock(ctx), "AtMost(")
			expect(t, j.exec(j.write))
			j.expectClean(t)
		})
	}
}

// hasOpenWrite reports whether a transaction is still open whose last statement wrote an order.
func (d *database) hasOpenWrite(t *testing.T, order int) (isOpen bool) {
	const query = "SELECT count(*) > 0 FROM pg_stat_activity " +
		"WHERE state = 'idle in transaction' AND query LIKE '%VALUES (' || $1::int || ',%'"
	db := d.open(t, d.admin)
	defer db.Close()
	check(db.QueryRow(query, order).Scan(&isOpen))
	return isOpen
}

func TestLimitEndsAWholeSetAndItsReleaseOutlastsAnOutage(t *testing.T) {
	client, network := connectThrough(t, quiet)
	names := []string{t.Name() + "/a", t.Name() + "/b"}
	lock := must(client.LockAll(t.Context(), names, lockd.AtMost(200*time.Millisecond)))
	network.cut()
	receive(t, lock.Context().Done())
	contains(t, context.Cause(lock.Context()), "AtMost(200ms)")
	network.mend()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	expect(t, failure(connect(t).LockAll(ctx, names)))
}

func TestTestConnectorRefusesWorkAfterTheLimit(t *testing.T) {
	j := newJob(t, "pgx")
	db := openConnector(t, lockd.NewTestConnector(j.connector(j.port)))
	work := func(ctx context.Context, lock *lockd.Lock) error {
		receive(t, lock.Context().Done())
		return failure(db.ExecContext(ctx, "SELECT 1"))
	}
	err := sharedCell().connect(t, quiet).WithLock(t.Context(), t.Name(), work, lockd.AtMost(1))
	expect(t, err, lockd.ErrLost, lockd.ErrHeldTooLong)
	contains(t, err, "AtMost(1ns)")
}

func TestInvalidLimitsAreRefused(t *testing.T) {
	client, limit := connect(t), lockd.AtMost(time.Hour)
	delay := lockd.DelayAfterExpiry(time.Second)
	for _, options := range [][]lockd.Option{
		{lockd.AtMost(0)}, {lockd.AtMost(-1)}, {limit, delay}, {delay, limit},
	} {
		err := failure(client.Lock(t.Context(), t.Name(), options...))
		expect(t, err, lockd.ErrInvalid)
		contains(t, err, "AtMost")
	}
	expect(t, must(client.Lock(t.Context(), t.Name(), limit)).Unlock(t.Context()))
}
