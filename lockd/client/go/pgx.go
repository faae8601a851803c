// Fenced transactions for pgx, which this module does not import. pgx_transaction.go has their
// statements, and nesting.go the calls that join one.

package lockd

import (
	"cmp"
	"context"
	"fmt"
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

// FencedPgx runs work in a transaction of pgx that presents the lock's tickets, so that the
// database refuses it once a newer holder has been admitted. Work does not run unless a gateway has
// answered the tickets. The compiler infers the type parameters. For database/sql, use [Open].
//
// FencedPgx commits if work returns nil and the lock is still held, and otherwise rolls back.
// [Lock.Unlock] does not release the lock before that. Only the statements on the given transaction
// are fenced. The context of work also ends when the lock is lost. A result of nil means that the
// work is committed, and [OutcomeOf] says what an error means. Test the error of work with
// [errors.Is] or [errors.As]. If the connection breaks, the outcome is [Unknown], because FencedPgx
// does not see the statements of work. They run in a savepoint.
//
// Work must not commit or roll back, by a method or in SQL text, because its later statements would
// have no ticket. The result is then [ErrCommitUnknown].
//
// [FencePgx] adds a further lock to the transaction. So does a call of FencedPgx with the same pool
// and a context that derives from that of work. Such a call commits nothing by itself, and if it
// fails, the whole transaction is rolled back. For a transaction of its own, as in another
// goroutine, give it the context of [WithoutLocks].
func FencedPgx[Pool PgxPool[Options, Tx], Options comparable, Tx PgxTx[Row], Row PgxRow](
	ctx context.Context, lock *Lock, pool Pool, work func(context.Context, Tx) error,
) error {
	var defaults Options
	return FencedPgxTx(ctx, lock, pool, defaults, work)
}

// FencedPgxTx is [FencedPgx] with a pgx.TxOptions. Set the isolation level in them, even if it is
// the server's default.
func FencedPgxTx[Pool PgxPool[Options, Tx], Options comparable, Tx PgxTx[Row], Row PgxRow](
	ctx context.Context, lock *Lock, pool Pool, options Options,
	work func(context.Context, Tx) error,
) error {
	var defaults Options
	run := func(ctx context.Context, t *pgxTransaction) error { return work(ctx, t.tx.(Tx)) }
	if outer := enclosing(ctx, pool); outer != nil && outer.enter() {
		return outer.join(ctx, lock, options != defaults, run)
	}

	ctx, cancel := lock.bind(ctx)
	defer cancel(nil)
	t := &pgxTransaction{scope: &scope{cancel: cancel}, pool: pool}
	if err := t.keep(lock); err != nil {
		return withOutcome(err, RolledBack)
	}
	defer t.letGo(RolledBack) // this and rollBack have an effect only if the work has not run
	tx, err := pool.BeginTx(ctx, options)
	if err != nil {
		return withOutcome(t.explain(ctx, err, false), RolledBack)
	}
	t.tx, t.query, t.keepsSnapshot = tx, queryOf(tx), keepsSnapshot(fmt.Sprint(options))
	defer t.rollBack(ctx)
	if err := t.start(ctx); err != nil {
		return withOutcome(t.explain(ctx, err, false), RolledBack)
	}
	pgxTransactions.Store(t.link.pgx, t)
	defer pgxTransactions.CompareAndDelete(t.link.pgx, t)

	commits := lock.commits.Load()
	err = t.complete(ctx, run)
	if OutcomeOf(err) == RolledBack && lock.commits.Load() != commits {
		return withOutcome(err, Unknown) // the work may have committed through a wrapped pool
	}
	return err
}

// FencePgx adds a lock to the transaction that [FencedPgx] gave to its work, or to a savepoint of
// it. Call it before the first statement, unless the isolation level is READ COMMITTED.
// [Lock.Unlock] does not release the lock before that call of FencedPgx returns.
func FencePgx[Tx PgxTx[Row], Row PgxRow](ctx context.Context, lock *Lock, tx Tx) error {
	conn := pgConnOf(tx)
	if conn == nil {
		return notPgx(tx)
	}
	t, ok := pgxTransactions.Load(conn)
	if !ok {
		return errorf(ErrInvalid, "pgx does not report the end of a transaction, so its lock "+
			"could not be kept until then: begin the transaction with FencedPgx")
	}
	return t.(*pgxTransaction).add(ctx, lock, queryOf(tx))
}

// pgxTransactions maps a pgConn to its fenced transaction.
var pgxTransactions sync.Map

// complete runs the work, ends the transaction, and lets its locks go, also after a panic.
func (t *pgxTransaction) complete(ctx context.Context, run pgxWork) (err error) {
	mayCommit, interruption := false, error(nil)
	defer func() {
		ended := ending{outcome: Unknown} // if the driver panics
		defer func() { t.letGo(ended.outcome) }()
		ended = t.end(ctx, mayCommit)
		if ended.outcome != Unknown || ended.disconnected {
			err = cmp.Or(err, interruption)
		}
		err = t.report(ctx, err, ended)
	}()
	err = t.perform(ctx, run)
	interruption = cmp.Or(t.lost(), ctx.Err())
	mayCommit = err == nil && interruption == nil
	return err
}

func queryOf[Tx PgxTx[Row], Row PgxRow](tx Tx) pgxQuery {
	return func(ctx context.Context, query string) (text string, err error) {
		err = tx.QueryRow(ctx, query).Scan(&text)
		return text, err
	}
}

func notPgx(tx any) error {
	const text = "%T is not a transaction of pgx: use a wrapped pool (lockd.Open), " +
		"or connect with lock.Login(url)"
	return errorf(ErrInvalid, text, tx)
}
