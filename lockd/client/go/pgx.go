// Fenced transactions for pgx, which this module does not import.

package lockd

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"sync"
)

// PgxPool describes *pgxpool.Pool and *pgx.Conn.
type PgxPool[Options, Tx any] interface {
	comparable
	BeginTx(context.Context, Options) (Tx, error)
}

// PgxTx describes pgx.Tx.
type PgxTx[Row any] interface {
	QueryRow(ctx context.Context, sql string, arguments ...any) Row
	Commit(context.Context) error
	Rollback(context.Context) error
}

// PgxRow describes pgx.Row.
type PgxRow interface {
	Scan(...any) error
}

// FencedPgx is [Lock.Fenced] for pgx. The compiler infers the type parameters.
func FencedPgx[Pool PgxPool[Options, Tx], Options comparable, Tx PgxTx[Row], Row PgxRow](
	ctx context.Context, lock *Lock, pool Pool, work func(context.Context, Tx) error,
) error {
	var defaults Options
	return FencedPgxTx(ctx, lock, pool, defaults, work)
}

// FencedPgxTx is [FencedPgx] with a pgx.TxOptions. Under REPEATABLE READ and SERIALIZABLE, the
// outcome is [Unknown] if work calls Commit or Rollback itself.
func FencedPgxTx[Pool PgxPool[Options, Tx], Options comparable, Tx PgxTx[Row], Row PgxRow](
	ctx context.Context, lock *Lock, pool Pool, options Options,
	work func(context.Context, Tx) error,
) error {
	var defaults Options
	begin := func(ctx context.Context, s *scope) (transaction, error) {
		tx, err := pool.BeginTx(ctx, options)
		if err != nil {
			return nil, err
		}
		t := &pgxTransaction[Tx, Row]{scope: s, tx: tx, conn: pgConnOf(tx)}
		t.another = func(ctx context.Context) (Tx, error) { return pool.BeginTx(ctx, defaults) }
		t.tickets = postgresTickets{
			exec: func(ctx context.Context, statement string) error {
				if t.conn == nil {
					return pgxExec(ctx, tx, statement)
				}
				_, err := pgConnText(ctx, t.conn, statement)
				return err
			},
			text:          t.text,
			keepsSnapshot: options != defaults && keepsSnapshot(fmt.Sprint(options)),
		}
		if t.conn != nil {
			pgxScopes.Store(t.conn, s)
		}
		return t, nil
	}
	return fenced(ctx, lock, pool, options != defaults, work, begin)
}

// FencePgx adds a lock to the transaction that [FencedPgx] gave to its work, or to a savepoint of
// it. [Lock.Unlock] does not release the lock before that call of FencedPgx returns.
func FencePgx[Tx PgxTx[Row], Row PgxRow](ctx context.Context, lock *Lock, tx Tx) error {
	if err := checkOpen(ctx, tx); err != nil {
		return err
	}
	s, ok := pgxScopes.Load(pgConnOf(tx))
	if !ok {
		return errorf(ErrInvalid, "pgx does not report the end of a transaction, so its lock "+
			"could not be kept until then: begin the transaction with FencedPgx")
	}
	return s.(*scope).add(ctx, lock)
}

// pgxScopes maps a pgConn to the scope of its fenced transaction.
var pgxScopes sync.Map

type pgxTransaction[Tx PgxTx[Row], Row PgxRow] struct {
	scope   *scope
	tx      Tx
	conn    pgConn                            // nil if a wrapper hides it
	another func(context.Context) (Tx, error) // begins a transaction on the same pool
	tickets postgresTickets
	receipt receipt // empty until the first tickets are accepted
	// id and server let the server say later how the work has ended the transaction. They are empty
	// if the query for them would have taken the transaction's snapshot.
	id, server string
}

// serverStart tells servers apart, because a new primary may give the same id to other work.
const serverStart = "extract(epoch from pg_postmaster_start_time())::text"

func (t *pgxTransaction[Tx, Row]) handle() any { return t.tx }

func (t *pgxTransaction[Tx, Row]) present(ctx context.Context, tickets string) error {
	const identify = "SELECT pg_current_xact_id()::text, " + serverStart +
		", set_config('lockd.receipt', $1, false)"
	if t.tickets.tickets != "" {
		if err := checkOpen(ctx, t.tx); err != nil {
			return err
		}
	}
	if err := t.tickets.present(ctx, tickets); err != nil || t.receipt != "" {
		return err
	}
	if t.receipt = receipt(rand.Text()); t.tickets.keepsSnapshot {
		return t.tickets.exec(ctx, t.receipt.statement())
	}
	return t.tx.QueryRow(ctx, identify, string(t.receipt)).Scan(&t.id, &t.server, new(string))
}

func (t *pgxTransaction[Tx, Row]) text(
	ctx context.Context, query string, values ...string,
) (text string, err error) {
	if t.conn != nil {
		return pgConnText(ctx, t.conn, query, values...)
	}
	err = t.tx.QueryRow(ctx, query, asArguments(values)...).Scan(&text)
	return text, err
}

func (t *pgxTransaction[Tx, Row]) end(ctx context.Context, commit bool) (ended ending) {
	defer pgxScopes.CompareAndDelete(t.conn, t.scope)
	if !commit {
		var cancel func()
		ctx, cancel = forCleanup(ctx)
		defer cancel()
	}
	hasEnded, failed := t.receipt.check(
		func(statement string) error { return pgxExec(ctx, t.tx, statement) },
		func(query string) (text string, err error) {
			err = t.tx.QueryRow(ctx, query).Scan(&text)
			return text, err
		})
	if isTxClosed(failed) {
		return t.endingByWork(ctx)
	}
	if (hasEnded && t.receipt != "") || (t.conn != nil && t.conn.TxStatus() == idleStatus) {
		defer func() { ended = afterEndByStatement(ended) }()
	}
	if commit && failed == nil {
		return endingOfCommit(t.tx.Commit(ctx))
	}
	if commit && errorCode(failed) == inFailedTransaction {
		// Callers test for pgx.ErrTxCommitRollback, so the check's empty transaction has to fail too.
		t.abort(ctx)
		return endingOfCheck(cmp.Or(t.tx.Commit(ctx), failed))
	}
	err := t.tx.Rollback(ctx)
	if commit {
		return endingOfCheck(failed)
	}
	return ending{err: err, disconnected: err != nil}
}

// abort makes the server refuse the commit, because pgx has no hook for the work's own Commit.
func (t *pgxTransaction[Tx, Row]) abort(ctx context.Context) {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	pgxExec(ctx, t.tx, "SHOW lockd.transaction_has_failed")
}

// endingByWork asks the server how the work has ended the transaction.
func (t *pgxTransaction[Tx, Row]) endingByWork(ctx context.Context) ending {
	if t.id == "" {
		return ending{outcome: Unknown, err: errorf(ErrCommitUnknown,
			"under REPEATABLE READ and SERIALIZABLE your function must not call Commit or Rollback")}
	}
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	var status string
	tx, err := t.another(ctx)
	if err == nil {
		defer tx.Rollback(ctx)
		const query = "SELECT CASE WHEN " + serverStart + " = $2 " +
			"THEN pg_xact_status($1::text::xid8) ELSE 'on another server' END"
		err = tx.QueryRow(ctx, query, t.id, t.server).Scan(&status)
	}
	switch {
	case status == "committed":
		return ending{outcome: Committed}
	case status == "aborted":
		return ending{err: errorf(ErrRolledBack, "your function called Rollback, or its own Commit "+
			"failed; Fenced needs no `defer tx.Rollback()`")}
	case err == nil:
		err = fmt.Errorf("the transaction's status is: %s", status)
	}
	const text = "your function ended the transaction itself, and asking for the result failed: %v"
	return ending{outcome: Unknown, err: errorf(ErrCommitUnknown, text, err)}
}

// checkOpen fails if a pgx.Tx is broken or has ended. It precedes each use of the pgConn, which may
// serve another goroutine after the end.
func checkOpen(ctx context.Context, tx any) error {
	err := pgxExec(ctx, tx, ";")
	if isTxClosed(err) {
		return errTransactionOver
	}
	return err
}

func isTxClosed(err error) bool {
	return err != nil && strings.Contains(err.Error(), "tx is closed")
}

// pgxExec calls Tx.Exec, which prepares no statement.
func pgxExec(ctx context.Context, tx any, statement string) error {
	results := call(tx, "Exec", ctx, statement)
	if len(results) == 0 {
		return errorf(ErrInvalid, "%T has no method Exec: the pool must return a pgx.Tx", tx)
	}
	err, _ := results[len(results)-1].Interface().(error)
	return err
}
