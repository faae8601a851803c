// Transactions of pgx that the work ends itself, and objects that cannot be fenced.

package tests

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"lockd.invalid/lockd"
)

func connectPgx(t *testing.T) *pgx.Conn {
	conn := must(pgx.Connect(t.Context(), fmt.Sprintf(postgres().dsn, postgres().gateway)))
	t.Cleanup(func() { conn.Close(context.Background()) })
	return conn
}

func TestOwnCallOfCommitOrRollbackHasAnUnknownOutcome(t *testing.T) {
	conn := connectPgx(t)
	for _, level := range []pgx.TxIsoLevel{pgx.ReadCommitted, pgx.Serializable} {
		order, lock := lockOrder(t, connect(t))
		for _, end := range []func(pgx.Tx, context.Context) error{pgx.Tx.Rollback, pgx.Tx.Commit} {
			err := lockd.FencedPgxTx(t.Context(), lock, conn, pgx.TxOptions{IsoLevel: level},
				func(ctx context.Context, tx pgx.Tx) error {
					must(tx.Exec(ctx, entry(order, lock.Token())))
					return end(tx, ctx)
				})
			expect(t, err, lockd.ErrCommitUnknown)
			contains(t, err, "leave the commit and the rollback to FencedPgx")
		}
		expectLedger(t, postgres(), order, lock)
	}
}

func TestErrorsAfterACommitHaveTheirOwnOutcomes(t *testing.T) {
	p := pgxPool(t)
	client := connect(t)
	order, lock := lockOrder(t, client)
	expect(t, p.fenced(t.Context(), lock, writing(order, lock)))
	err := p.fenced(t.Context(), lock, func(ctx context.Context, _ executor) error {
		lock.SimulateLoss()
		return lock.Err()
	})
	for _, err := range []error{err, p.fenced(t.Context(), lock, nil)} {
		expect(t, err, lockd.ErrLost)
		equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
	}
	for _, err := range []error{lock.Err(), context.Cause(lock.Context()), lock.Unlock(t.Context())} {
		expect(t, err, lockd.ErrLost)
		equal(t, lockd.OutcomeOf(err), lockd.Committed)
		contains(t, err, lock.Name())
		contains(t, err, "do not repeat")
	}
	unused := must(client.Lock(t.Context(), lock.Name()))
	unused.SimulateLoss()
	equal(t, lockd.OutcomeOf(unused.Unlock(t.Context())), lockd.Unknown)
}

func TestEndInSQLTextHasAnUnknownOutcomeWhateverFollows(t *testing.T) {
	const disconnect = "SELECT pg_terminate_backend(pg_backend_pid())"
	p, client := pgxPool(t), connect(t)
	for _, statements := range [][]string{
		{"COMMIT", "SELECT nothing"}, {"COMMIT", disconnect}, {"COMMIT AND CHAIN"},
		{"COMMIT", "BEGIN"}, {"COMMIT", "BEGIN", "SELECT nothing"}, {"ROLLBACK AND CHAIN"},
		{"COMMIT", "BEGIN", disconnect}, {"COMMIT; " + disconnect}, {"COMMIT; BEGIN; " + disconnect},
		{"ROLLBACK", "UPDATE counters SET n = n + 1 WHERE id = 99", "BEGIN", "SELECT nothing"},
	} {
		for _, result := range []error{nil, errWork} {
			order, lock := lockOrder(t, client)
			err := p.fenced(t.Context(), lock, func(_ context.Context, execute executor) error {
				check(execute(entry(order, lock.Token())))
				for _, statement := range statements {
					execute(statement)
				}
				return result
			})
			if lockd.OutcomeOf(err) != lockd.Unknown || (result != nil && !errors.Is(err, result)) {
				t.Errorf("after %q: got the error %v", statements, err)
			}
			equal(t, len(p.ledger(order)) == 0, strings.HasPrefix(statements[0], "ROLLBACK"))
		}
	}
}

func TestConnectionThatBreaksAtTheWorksOwnCommitGivesAnUnknownOutcome(t *testing.T) {
	order, lock := lockOrder(t, connect(t))
	conn := must(pgx.ConnectConfig(t.Context(), breakingConfig()))
	defer conn.Close(t.Context())
	err := lockd.FencedPgx(t.Context(), lock, conn, func(ctx context.Context, tx pgx.Tx) error {
		must(tx.Exec(ctx, entry(order, lock.Token())))
		return failure(tx.Exec(ctx, "commit"))
	})
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
}

func TestFurtherLockCannotHideAnEndInSQLText(t *testing.T) {
	p, client := pgxPool(t), connect(t)
	_, outer := lockOrder(t, client)
	_, inner := lockOrder(t, client)
	expect(t, p.fenced(t.Context(), outer, func(ctx context.Context, execute executor) error {
		err := p.fenced(ctx, inner, func(context.Context, executor) error {
			check(execute("COMMIT AND CHAIN"))
			return errWork
		})
		expect(t, err, errWork, lockd.ErrCommitUnknown)
		expect(t, p.fenced(ctx, inner, nil), lockd.ErrCommitUnknown)
		return nil
	}), lockd.ErrCommitUnknown)
}

func TestOpenRowsAtTheEndOfTheWorkAreNoSuccess(t *testing.T) {
	order, lock := lockOrder(t, connect(t))
	conn := connectPgx(t)
	err := lockd.FencedPgx(t.Context(), lock, conn, func(ctx context.Context, tx pgx.Tx) error {
		must(tx.Exec(ctx, entry(order, lock.Token())))
		return failure(tx.Query(ctx, "SELECT id FROM counters"))
	})
	expect(t, err, lockd.ErrCommitUnknown) // a busy connection cannot show its transaction
	expectLedger(t, postgres(), order)
}

func TestIsolationLevelInSQLTextIsRefusedWithTheRemedy(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	err := pgxPool(t).fenced(t.Context(), lock, func(_ context.Context, execute executor) error {
		return execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
	})
	contains(t, err, "options of FencedPgxTx")
	equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
}

func TestLockJoinsOnlyAnOpenTransactionOfFencedPgx(t *testing.T) {
	client, conn, ctx := connect(t), connectPgx(t), t.Context()
	_, lock := lockOrder(t, client)
	order, inner := lockOrder(t, client)
	own := must(conn.Begin(ctx))
	contains(t, lockd.FencePgx(ctx, lock, own), "begin the transaction with FencedPgx")
	check(own.Rollback(ctx))
	expect(t, lockd.FencedPgx(ctx, lock, conn, func(ctx context.Context, tx pgx.Tx) error {
		// The connection of the closed transaction serves this one.
		contains(t, lockd.FencePgx(ctx, inner, own), "has ended the transaction")
		equal(t, inner.FencedTransactions(), 0)
		check(lockd.FencePgx(ctx, inner, tx))
		return failure(tx.Exec(ctx, entry(order, inner.Token())))
	}))
	expectLedger(t, postgres(), order, inner)
}

// An otherDriver is a pool and a transaction that have the methods of pgx, but not its connection.
type otherDriver struct{ isOpen bool }

func (d *otherDriver) BeginTx(context.Context, struct{}) (*otherDriver, error) {
	d.isOpen = true
	return d, nil
}

func (d *otherDriver) Rollback(context.Context) error {
	d.isOpen = false
	return nil
}

func (*otherDriver) Commit(context.Context) error                     { panic("a commit") }
func (*otherDriver) QueryRow(context.Context, string, ...any) pgx.Row { panic("a query") }

func TestOtherDriverIsRefusedWithTheAlternatives(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	other := new(otherDriver)
	for _, err := range []error{
		lockd.FencedPgx(t.Context(), lock, other, nil), lockd.FencePgx(t.Context(), lock, other),
	} {
		expect(t, err, lockd.ErrInvalid)
		contains(t, err, "wrapped pool (lockd.Open), or connect with lock.Login")
	}
	equal(t, other.isOpen, false)
}
