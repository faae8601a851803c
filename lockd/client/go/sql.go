// Fenced transactions for database/sql, whose drivers this module does not import.

package lockd

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"weak"
)

// maxWrappers bounds the search for the *sql.Tx within a library's transaction.
const maxWrappers = 4

// Fenced runs work in a transaction that presents the lock's tickets to the gateway, so that the
// database refuses its writes once a newer holder has been admitted. db must lead to a gateway in
// front of PostgreSQL, MariaDB or MySQL.
//
// Fenced commits if work returns nil and the lock is still held, and otherwise rolls back.
// [Lock.Unlock] does not release the lock before that, and the tickets end with the transaction.
// Statements that work sends through db are not part of it, and are fenced only on a wrapped pool.
// The context of work also ends when the lock is lost. A result of nil means that the work is
// committed, and [OutcomeOf] says what an error means. work may call Commit or Rollback itself.
//
// [Lock.Fence] adds further locks to the transaction. So does a call of Fenced with the context of
// work and the same db, which is deprecated. Such a call commits nothing by itself, and if it
// fails, the whole transaction is rolled back.
func (l *Lock) Fenced(
	ctx context.Context, db *sql.DB, work func(context.Context, *sql.Tx) error,
) error {
	return l.FencedTx(ctx, db, nil, work)
}

// FencedTx is [Lock.Fenced] with options for the transaction. Set the isolation level in them, even
// if it is the server's default.
func (l *Lock) FencedTx(
	ctx context.Context, db *sql.DB, options *sql.TxOptions,
	work func(context.Context, *sql.Tx) error,
) error {
	begin := func(ctx context.Context, s *scope) (transaction, error) {
		isWrapped, err := remembered(&wrappedPools, db, func() (bool, error) {
			return request(ctx, db, func(*wrappedConn) error { return nil })
		})
		if err != nil {
			return nil, err
		} else if isWrapped {
			return beginWrapped(ctx, s, db, options)
		}
		postgres, err := isPostgres(db, func() (bool, error) {
			var version string
			err := db.QueryRowContext(ctx, "SELECT version()").Scan(&version)
			return strings.HasPrefix(version, "PostgreSQL"), err
		})
		switch {
		case err != nil:
			return nil, err
		case postgres:
			return beginInPostgres(ctx, s, db, options)
		}
		return beginInMySQL(ctx, s, db, options)
	}
	return fenced(ctx, l, db, options != nil, work, begin)
}

// SQLTx describes *sql.Tx, and the types that embed one: *sqlx.Tx, and the Statement.ConnPool of a
// GORM transaction.
type SQLTx interface {
	ExecContext(ctx context.Context, query string, arguments ...any) (sql.Result, error)
}

// Fence adds the lock to an open transaction: one that the caller began itself, or the one that
// [Lock.Fenced] gave to its work. Call it before the transaction's first statement, unless the
// isolation level is READ COMMITTED.
//
// The lock stays held until the transaction ends, even after [Lock.Unlock]. If the client learns
// of a loss before, Commit rolls back and returns [ErrLost]. [OutcomeOf] understands the errors of
// Commit, and [RefusalOf] those of the statements.
//
// On the pool of a plain [sql.Open], Fence depends on unexported fields of database/sql. That use
// is deprecated in favour of [Open].
func (l *Lock) Fence(ctx context.Context, tx SQLTx) error {
	inner := unwrapTx(tx)
	if inner == nil {
		const text = "Fence needs a transaction, and %T has no *sql.Tx: begin one, or call Fenced"
		return errorf(ErrInvalid, text, tx)
	}
	if isWrapped, err := fenceWrapped(l.Lend(ctx), inner); isWrapped || err != nil {
		return err
	}
	own := newSQLTransaction(ctx, new(scope), inner)
	own.scope.tx, own.dialect = own, &callersDialect{tx: inner}
	t, err := intercept(own)
	if err != nil {
		return err
	}
	return t.scope.add(ctx, l)
}

// unwrapTx follows fields named Tx, which is the name of an embedded *sql.Tx, or returns nil.
func unwrapTx(tx any) *sql.Tx {
	for range maxWrappers {
		if found, ok := tx.(*sql.Tx); ok {
			return found
		}
		wrapper := reflect.Indirect(reflect.ValueOf(tx))
		if wrapper.Kind() != reflect.Struct {
			return nil
		}
		field, ok := wrapper.Type().FieldByName("Tx")
		if !ok {
			return nil
		}
		value, err := wrapper.FieldByIndexErr(field.Index)
		if err != nil {
			return nil
		}
		tx = value.Interface()
	}
	return nil
}

// callersDialect fences a transaction that the application began itself, on either kind of server.
type callersDialect struct {
	tx *sql.Tx

	mu     sync.Mutex
	server dialect // nil until the first tickets
}

func (d *callersDialect) present(ctx context.Context, tickets string) (err error) {
	d.mu.Lock()
	server := d.server
	d.mu.Unlock()
	if server == nil {
		if server, err = d.identify(ctx); err != nil {
			return err
		}
		d.mu.Lock()
		d.server = server
		d.mu.Unlock()
	}
	return server.present(ctx, tickets)
}

// identify asks the server without a query, which would give the transaction its snapshot.
func (d *callersDialect) identify(ctx context.Context) (dialect, error) {
	postgres, err := isPostgres(poolOf(d.tx), func() (bool, error) {
		_, err := d.tx.ExecContext(ctx, setProbe)
		return answersLikePostgres(err)
	})
	if err != nil || !postgres {
		return &mysqlDialect{tx: d.tx}, err
	}
	var level string
	err = d.tx.QueryRowContext(ctx, "SHOW transaction_isolation").Scan(&level)
	return newPostgresDialect(d.tx, level), err
}

func (d *callersDialect) finish(
	ctx context.Context, conn driver.Conn, tx driver.Tx, commit bool,
) ending {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.server == nil {
		return finishPlainly(tx, commit)
	}
	// The context of Fence bounds the check before the commit, unless it was only for that call.
	if ctx.Err() != nil {
		ctx = context.WithoutCancel(ctx)
	}
	return d.server.finish(ctx, conn, tx, commit)
}

// setProbe takes no snapshot. MySQL knows no such variable, and the error does not affect its
// transaction.
const setProbe = "SET LOCAL lockd.probe = 'on'"

// answersLikePostgres interprets the result of setProbe.
func answersLikePostgres(err error) (bool, error) {
	if code := errorCode(err); code == "HY000" || code == "42000" {
		return false, nil
	}
	return true, err
}

// The keys of these caches are weak pointers, so a closed *sql.DB can be collected.
var postgresPools, wrappedPools sync.Map

// isPostgres asks the server once, because tracing wrappers hide the type of the driver.
func isPostgres(db *sql.DB, ask func() (bool, error)) (bool, error) {
	if err := checkVersion(db.Driver()); err != nil {
		return false, err
	}
	return remembered(&postgresPools, db, ask)
}

func remembered(answers *sync.Map, db *sql.DB, ask func() (bool, error)) (bool, error) {
	key := weak.Make(db)
	if answer, ok := answers.Load(key); ok {
		return answer.(bool), nil
	}
	answer, err := ask()
	if err == nil {
		answers.Store(key, answer)
		runtime.AddCleanup(db, answers.Delete, any(key))
	}
	return answer, err
}
