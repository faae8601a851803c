// Fenced and Fence on a wrapped pool. They reach the connection through a value in a call's
// context, which passes database/sql and tracers, so they need no unexported field.

package lockd

import (
	"context"
	"database/sql"
	"database/sql/driver"
)

// Texts that stand for the kind of the statements to come, and are never sent.
const (
	anyWork            = "SELECT"
	workBeforeSnapshot = "LOCK"
)

// requestStatement carries a request. It has no effect if it reaches a server.
const requestStatement = "/* lockd */"

type (
	requestKey  struct{} // of a func(*wrappedConn), which replaces the statement
	adoptionKey struct{} // of the *sqlTransaction for which BeginTx is called
)

func (c *wrappedConn) serveRequest(ctx context.Context) bool {
	serve, ok := ctx.Value(requestKey{}).(func(*wrappedConn))
	if ok {
		serve(c)
	}
	return ok
}

// request runs a function with the connection of a pool or transaction, if that is wrapped.
func request(
	ctx context.Context, on SQLTx, run func(*wrappedConn) error,
) (isWrapped bool, err error) {
	if !hasConnectors.Load() {
		return false, nil
	}
	serve := func(c *wrappedConn) { isWrapped, err = true, run(c) }
	_, failed := on.ExecContext(context.WithValue(ctx, requestKey{}, serve), requestStatement)
	if failed == sql.ErrTxDone {
		return false, errTransactionOver
	} else if !isWrapped && errorCode(failed) == "" {
		return false, failed
	}
	return isWrapped, err
}

// fenceWrapped presents the tickets of a transaction and of ctx at once, if its pool is wrapped.
func fenceWrapped(ctx context.Context, tx SQLTx) (isWrapped bool, err error) {
	return request(ctx, tx, func(c *wrappedConn) error {
		switch {
		case c.scope == nil && len(c.locksOf(ctx)) == 0:
			return nil // the lock is shared
		case sql.IsolationLevel(c.level) >= sql.LevelRepeatableRead:
			return c.fenceIfOpen(ctx, workBeforeSnapshot) // so that further locks can join
		}
		return c.fenceIfOpen(ctx, anyWork)
	})
}

func beginWrapped(
	ctx context.Context, s *scope, db *sql.DB, options *sql.TxOptions,
) (_ transaction, err error) {
	t := newSQLTransaction(ctx, s, nil)
	t.tx, err = db.BeginTx(context.WithValue(ctx, adoptionKey{}, t), options)
	if err == nil && t.dialect == nil {
		t.tx.Rollback()
		err = errorf(ErrInvalid, "a wrapper around NewConnector drops the context of BeginTx: "+
			"put NewConnector around that wrapper")
	}
	return t, err
}

// adopt returns the transaction that database/sql gets in place of the driver's.
func (c *wrappedConn) adopt(ctx context.Context, tx driver.Tx) driver.Tx {
	t, ok := ctx.Value(adoptionKey{}).(*sqlTransaction)
	if !ok {
		return wrappedTx{ctx, c, tx}
	}
	c.letGo(Unknown) // of a transaction that SQL text has left open
	c.scope, c.owner = t.scope, ownedByFenced
	t.inner, t.dialect = tx, wrappedDialect{t, c}
	return t
}

// A wrappedDialect leaves the statements to a wrapped connection, which shares the scope.
type wrappedDialect struct {
	owner *sqlTransaction
	conn  *wrappedConn
}

func (d wrappedDialect) present(ctx context.Context, _ string) error {
	_, err := fenceWrapped(ctx, d.owner.tx)
	return err
}

func (d wrappedDialect) finish(
	ctx context.Context, _ driver.Conn, tx driver.Tx, commit bool,
) ending {
	c := d.conn
	defer func() { c.transactionState = transactionState{} }()
	if c.scope != nil {
		c.retireIfLost(c.scope.lost())
	}
	var failed error
	if commit {
		failed = c.refresh(ctx)
	}
	ended := finishPlainly(tx, commit && failed == nil)
	if failed == errServerRollback {
		ended = ending{err: failed}
	} else if failed != nil {
		ended = endingOfCheck(failed)
	}
	if ended.outcome == RolledBack && c.earlier != RolledBack {
		const text = "your function sent a statement that may have committed, such as DDL or COMMIT"
		return ending{outcome: Unknown, err: errorf(ErrCommitUnknown, text)}
	}
	return ended
}
