// The end of a fenced *sql.Tx, whether Fenced, the application or database/sql asks for it.

package lockd

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"os"
	"time"
)

// A dialect has the statements that fence a transaction on one kind of server.
type dialect interface {
	present(ctx context.Context, tickets string) error
	// finish ends the driver's transaction. It runs statements on conn, since database/sql has
	// closed the *sql.Tx by then.
	finish(ctx context.Context, conn driver.Conn, tx driver.Tx, commit bool) ending
}

// An sqlTransaction is a fenced *sql.Tx. It takes the place of the driver's transaction in that
// *sql.Tx, so every Commit and Rollback arrives here.
type sqlTransaction struct {
	ctx     context.Context
	scope   *scope
	tx      *sql.Tx
	dialect dialect
	conn    driver.Conn
	inner   driver.Tx
	// returned is closed once the connection is back in the pool, if that lags behind the end.
	returned chan struct{}
	// detached reports that database/sql does not watch ctx, so Commit has to check it.
	detached bool

	committing chan struct{} // closed before a commit is attempted
	finished   chan struct{} // closed once ending is set
	ending     ending
}

func newSQLTransaction(ctx context.Context, s *scope, tx *sql.Tx) *sqlTransaction {
	t := &sqlTransaction{ctx: ctx, scope: s, tx: tx}
	t.committing, t.finished = make(chan struct{}), make(chan struct{})
	return t
}

func (t *sqlTransaction) handle() any { return t.tx }

func (t *sqlTransaction) present(ctx context.Context, tickets string) error {
	return t.dialect.present(ctx, tickets)
}

func (t *sqlTransaction) end(ctx context.Context, commit bool) ending {
	if commit {
		t.tx.Commit()
	}
	t.tx.Rollback() // Commit leaves the transaction open if its context has ended
	// database/sql may be ending the transaction in another goroutine.
	select {
	case <-cmp.Or(t.returned, t.finished):
	case <-time.After(cleanupTimeout):
	}
	switch {
	case isClosed(t.finished):
		return t.ending
	case isClosed(t.committing):
		return ending{outcome: Unknown}
	}
	return uncheckedEnding(os.ErrDeadlineExceeded)
}

// Commit implements [driver.Tx].
func (t *sqlTransaction) Commit() error {
	defer close(t.finished)
	veto := t.scope.veto()
	if t.detached {
		veto = cmp.Or(veto, t.ctx.Err())
	}
	if veto == nil {
		close(t.committing)
	}
	ended := t.dialect.finish(t.ctx, t.conn, t.inner, veto == nil)
	if ended.err != nil || veto != nil {
		ended.err, ended.disconnected = t.scope.report(t.ctx, nil, veto, ended), false
	}
	t.ending = ended
	t.scope.letGo(ended.outcome)
	return ended.err
}

// Rollback implements [driver.Tx].
func (t *sqlTransaction) Rollback() error {
	defer close(t.finished)
	t.ending = t.dialect.finish(t.ctx, t.conn, t.inner, false)
	t.scope.letGo(t.ending.outcome)
	if t.ending.disconnected {
		return t.ending.err
	}
	return nil
}

// finishPlainly ends a transaction without a check.
func finishPlainly(tx driver.Tx, commit bool) ending {
	if commit {
		return endingOfCommit(tx.Commit())
	}
	err := tx.Rollback()
	return ending{err: err, disconnected: err != nil}
}
