// Fenced transactions for pgx, which this module does not import.

package lockd

import (
	"context"
	"fmt"
	"reflect"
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
		t := &pgxTransaction[Tx, Row]{scope: s, tx: tx, conn: pgxConn(tx)}
		t.another = func(ctx context.Context) (Tx, error) { return pool.BeginTx(ctx, defaults) }
		t.tickets = postgresTickets{
			exec: func(ctx context.Context, statement string) error {
				return pgxExec(ctx, tx, statement)
			},
			row: func(ctx context.Context, query string, arguments ...any) PgxRow {
				return tx.QueryRow(ctx, query, arguments...)
			},
			keepsSnapshot: options != defaults && keepsSnapshot(fmt.Sprint(options)),
		}
		pgxScopes.Store(t.conn, s)
		return t, nil
	}
	return fenced(ctx, lock, pool, options != defaults, work, begin)
}

// FencePgx adds a lock to the transaction that [FencedPgx] gave to its work, or to a savepoint of
// it. The lock stays held until that call of FencedPgx returns, even after [Lock.Unlock].
func FencePgx[Tx PgxTx[Row], Row PgxRow](ctx context.Context, lock *Lock, tx Tx) error {
	// The connection of a transaction that has ended may already serve another one.
	if err := pgxExec(ctx, tx, ";"); isClosedInPgx(err) {
		return errTransactionOver
	} else if err != nil {
		return err
	}
	s, ok := pgxScopes.Load(pgxConn(tx))
	if !ok {
		return errorf(ErrInvalid, "pgx does not report the end of a transaction, so its lock "+
			"could not be kept until then: begin the transaction with FencedPgx")
	}
	return s.(*scope).add(ctx, lock)
}

// pgxScopes maps the result of pgxConn to the scope of the connection's fenced transaction.
var pgxScopes sync.Map

type pgxTransaction[Tx PgxTx[Row], Row PgxRow] struct {
	scope   *scope
	tx      Tx
	conn    any
	another func(context.Context) (Tx, error) // begins a transaction on the same pool
	tickets postgresTickets
	// id and server let the server say later how the work has ended the transaction. They are empty
	// if the query for them would have taken the transaction's snapshot.
	id, server string
}

// serverStart tells servers apart, because a new primary may give the same id to other work.
const serverStart = "extract(epoch from pg_postmaster_start_time())::text"

func (t *pgxTransaction[Tx, Row]) handle() any { return t.tx }

func (t *pgxTransaction[Tx, Row]) present(ctx context.Context, tickets string) error {
	// The gateway knows this exact text as one that need not wait for the admission.
	const identify = "SELECT pg_current_xact_id()::text, " + serverStart
	if t.id != "" || t.tickets.keepsSnapshot {
		return t.tickets.present(ctx, tickets)
	}
	batch := newPgxBatch(pgConnOf(t.conn))
	if batch == nil {
		if err := t.tickets.present(ctx, tickets); err != nil {
			return err
		}
		return t.tx.QueryRow(ctx, identify).Scan(&t.id, &t.server)
	}
	batch.queue(setTickets, []byte(tickets))
	batch.queue(identify)
	var passes string
	if err := batch.scan(ctx, &passes, &t.id, &t.server); err != nil {
		return err
	}
	return t.tickets.accept(tickets, passes)
}

func (t *pgxTransaction[Tx, Row]) end(ctx context.Context, commit bool) ending {
	defer pgxScopes.CompareAndDelete(t.conn, t.scope)
	var status postgresStatus
	if conn := pgConnOf(t.conn); conn != nil && ownsConnection(t.tx) {
		status = statusOfPgx(conn)
	}
	ended := t.finish(ctx, commit, status.ready)
	if status.idle {
		return afterEndByStatement(ended)
	}
	return ended
}

func (t *pgxTransaction[Tx, Row]) finish(ctx context.Context, commit, ready bool) ending {
	var failed error
	if commit && !ready {
		failed = pgxExec(ctx, t.tx, postgresCheck)
	}
	if commit && failed == nil {
		return endingOfCommit(t.tx.Commit(ctx))
	}
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	switch err := t.tx.Rollback(ctx); {
	case isClosedInPgx(err):
		return t.endingByWork(ctx)
	case failed != nil:
		return endingOfCheck(failed)
	default:
		return ending{err: err, disconnected: err != nil}
	}
}

// endingByWork asks the server how the work has ended the transaction.
func (t *pgxTransaction[Tx, Row]) endingByWork(ctx context.Context) ending {
	if t.id == "" {
		return ending{outcome: Unknown, err: errorf(ErrCommitUnknown,
			"under REPEATABLE READ and SERIALIZABLE your function must not call Commit or Rollback")}
	}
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

func isClosedInPgx(err error) bool {
	return err != nil && strings.Contains(err.Error(), "tx is closed")
}

// pgxExec calls Tx.Exec, which prepares no statement. No interface can describe that method
// without the type of its result.
func pgxExec[Tx PgxTx[Row], Row PgxRow](ctx context.Context, tx Tx, statement string) error {
	exec := reflect.ValueOf(tx).MethodByName("Exec")
	if !exec.IsValid() {
		return errorf(ErrInvalid, "%T has no method Exec: the pool must return a pgx.Tx", tx)
	}
	results := exec.Call([]reflect.Value{reflect.ValueOf(ctx), reflect.ValueOf(statement)})
	err, _ := results[len(results)-1].Interface().(error)
	return err
}

// pgxConn returns the *pgx.Conn that a transaction shares with its savepoints.
func pgxConn(tx any) any {
	if conn := get(tx, "Conn"); conn != nil {
		return conn
	}
	return new(int) // equal to no other key
}
