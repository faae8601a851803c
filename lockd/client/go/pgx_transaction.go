// The statements of a fenced transaction of pgx: its tickets, and the evidence of how it ended.

package lockd

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// setMarks makes the transaction recognisable, in case the work ends it and begins another. The
// setting has a random value only in this transaction. After a failure, when no setting can be
// read, the savepoint takes its place.
const setMarks = "SET LOCAL lockd.transaction = '%s'; SAVEPOINT lockd_work"

// invalidSavepoint is PostgreSQL's SQLSTATE for a savepoint that does not exist.
const invalidSavepoint = "3B001"

var errEndedByWork = errorf(ErrCommitUnknown, "your function has ended the transaction, so its "+
	"later statements had no ticket: leave the commit and the rollback to FencedPgx")

type (
	pgxWork func(context.Context, *pgxTransaction) error
	// A pgxQuery returns one value. It fails once its pgx.Tx is closed, unlike a query on the pgConn,
	// which may serve another goroutine by then.
	pgxQuery func(context.Context, string) (string, error)
)

// A pgxTransaction is the transaction of one outermost call of [FencedPgx].
type pgxTransaction struct {
	*scope
	nesting
	pool any
	tx   interface {
		Commit(context.Context) error
		Rollback(context.Context) error
	}
	query pgxQuery
	link  postgresLink
	mark  string
	// keepsSnapshot reports that the first query fixes the transaction's snapshot, after which the
	// gateway accepts no further ticket.
	keepsSnapshot bool

	presenting sync.Mutex // orders the calls of add
	presented  string
}

// start presents the first lock's tickets, and marks the transaction.
func (t *pgxTransaction) start(ctx context.Context) error {
	if t.link.pgx = pgConnOf(t.tx); t.link.pgx == nil {
		return notPgx(t.tx)
	}
	if err := t.noteAnswer(t.present(ctx)); err != nil {
		return err
	}
	t.mark = rand.Text()
	return pgxExec(ctx, t.tx, fmt.Sprintf(setMarks, t.mark))
}

// add presents a lock's tickets and the earlier ones, if query belongs to this transaction.
func (t *pgxTransaction) add(ctx context.Context, lock *Lock, query pgxQuery) error {
	t.presenting.Lock()
	defer t.presenting.Unlock()
	if err := t.check(ctx, query); err == errEndedByWork {
		return err
	} else if err != nil {
		return t.explain(ctx, err, false)
	}
	isNew := !slices.Contains(t.currentLocks(), lock)
	if isNew {
		if err := t.keep(lock); err != nil {
			return withOutcome(err, RolledBack)
		}
	}
	err := t.noteAnswer(t.present(ctx))
	if err == nil {
		return nil
	}
	if err = t.explain(ctx, err, false); isNew {
		t.drop(lock)
	}
	return withOutcome(err, RolledBack)
}

func (t *pgxTransaction) present(ctx context.Context) error {
	tickets := t.tickets()
	if tickets == t.presented {
		// A rollback to a savepoint may have restored an earlier set.
		if passes, err := t.link.text(ctx, showPasses); err != nil || passes == t.link.passes {
			return err
		}
	}
	t.presented = ""
	err := t.link.present(ctx, tickets, t.keepsSnapshot)
	if err == nil {
		t.presented = tickets
	}
	return err
}

// check returns errEndedByWork if the marked transaction is over, and another error if the current
// transaction or its connection has failed.
func (t *pgxTransaction) check(ctx context.Context, query pgxQuery) error {
	mark, err := query(ctx, "SHOW lockd.transaction")
	switch {
	case err == nil && mark == t.mark:
		return nil
	// A session without the setting is a pooler's next one. pgx knows the status even if the
	// connection has broken since.
	case err == nil, isTxClosed(err), errorCode(err) == undefinedObject,
		t.link.pgx.TxStatus() == idleStatus:
		return errEndedByWork
	}
	return err
}

// end commits or rolls back. It reports a rollback only if the server has confirmed that the marked
// transaction is still open, because the work may have committed by itself.
func (t *pgxTransaction) end(ctx context.Context, commit bool) ending {
	if !commit {
		var cancel func()
		ctx, cancel = forCleanup(ctx)
		defer cancel()
	}
	failed := t.check(ctx, t.query)
	if commit && failed == nil {
		return endingOfCommit(t.tx.Commit(ctx))
	}
	doubt := failed
	if errorCode(failed) == inFailedTransaction {
		doubt = t.checkAborted(ctx)
	}
	if commit && doubt == nil {
		// Callers test for pgx.ErrTxCommitRollback, so the transaction has to fail again.
		t.link.exec(ctx, "SHOW lockd.transaction_has_failed")
		return endingOfCheck(cmp.Or(t.tx.Commit(ctx), failed))
	}
	err := t.rollBack(ctx)
	switch doubt {
	case nil:
		return ending{err: err, disconnected: err != nil}
	case errEndedByWork:
		return ending{outcome: Unknown, err: doubt}
	}
	const text = "FencedPgx sent none, but the connection cannot show that your function sent none: %w"
	return ending{outcome: Unknown, err: errorf(ErrCommitUnknown, text, doubt), disconnected: true}
}

// checkAborted is check for a transaction that has failed. It undoes the work.
func (t *pgxTransaction) checkAborted(ctx context.Context) error {
	err := t.link.exec(ctx, "ROLLBACK TO SAVEPOINT lockd_work")
	if errorCode(err) == invalidSavepoint {
		return errEndedByWork
	}
	return err
}

func (t *pgxTransaction) rollBack(ctx context.Context) error {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	return t.tx.Rollback(ctx)
}

// report builds the result of FencedPgx from the error of the work and the transaction's ending.
func (t *pgxTransaction) report(ctx context.Context, err error, ended ending) error {
	switch {
	case ended.outcome == Unknown && !ended.disconnected:
		// The error must not become an ErrLost, whose handlers repeat the work.
		if err != nil && !errors.Is(err, ErrCommitUnknown) {
			err = fmt.Errorf("%w: %w", ended.err, err)
		}
		return withOutcome(cmp.Or(err, ended.err), Unknown)
	case err == nil && ended.err == nil:
		return nil
	case errors.Is(err, ErrCommitUnknown):
		return err // of another transaction, which the work ran
	}
	return withOutcome(t.explain(ctx, cmp.Or(err, ended.err), ended.disconnected), ended.outcome)
}

// keepsSnapshot reports whether a text names the level REPEATABLE READ or SERIALIZABLE.
func keepsSnapshot(isolation string) bool {
	isolation = strings.ToLower(isolation)
	return strings.Contains(isolation, "repeatable") || strings.Contains(isolation, "serializable")
}
