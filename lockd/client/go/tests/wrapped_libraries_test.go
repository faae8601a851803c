// Libraries on a wrapped pool, used as by code that knows nothing of lockd.

package tests

import (
	"context"
	"database/sql"
	"fmt"
	"sync"
	"testing"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	"github.com/XSAM/otelsql"
	"github.com/jmoiron/sqlx"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"lockd.invalid/lockd"
)

// A handle is a library's pool or transaction.
type handle struct {
	exec   func(ctx context.Context, statement string, arguments ...any) error
	number func(ctx context.Context, query string) (int64, error)
	// transact commits unless the work fails.
	transact func(context.Context, func(handle) error) error
}

type poolUser struct {
	name     string
	database func() *database
	driver   string
	adapt    func(*sql.DB, *database) handle
	isTraced bool
}

var poolUsers = []poolUser{
	{"gorm on pgx", postgres, "pgx", withGorm, false},
	{"gorm on mysql", mariadb, "mysql", withGorm, false},
	{"sqlx on pq", postgres, "postgres", withSqlx, false},
	{"ent on traced pgx", postgres, "pgx", withEnt, true},
	{"sqlc on pq", postgres, "postgres", withPreparedQueries, false},
	{"sqlc on traced mysql", mariadb, "mysql", withPreparedQueries, true},
	{"text on pq", postgres, "postgres", withText, false},
	{"text on pgx", postgres, "pgx", withText, false},
	{"text on mysql", mariadb, "mysql", withText, false},
}

func (u poolUser) open(isWrapped bool, options ...lockd.PoolOption) *sql.DB {
	d := u.database()
	switch {
	case !isWrapped:
		return must(sql.Open(u.driver, fmt.Sprintf(d.dsn, d.port)))
	case u.isTraced && len(options) == 0:
		return must(otelsql.Open(wrapped(u.driver), fmt.Sprintf(d.dsn, d.gateway)))
	}
	return must(lockd.Open(u.driver, fmt.Sprintf(d.dsn, d.gateway), options...))
}

var readCommitted = &sql.TxOptions{Isolation: sql.LevelReadCommitted}

func transact(
	ctx context.Context, db *sql.DB, options *sql.TxOptions, work func(*sql.Tx) error,
) error {
	tx, err := db.BeginTx(ctx, options)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}

func withGorm(db *sql.DB, d *database) handle {
	if d.driver != "mysql" {
		return gormHandle(openGorm(db))
	}
	config := &gorm.Config{Logger: logger.Discard}
	// GORM would ask for the version without a context.
	dialect := gormmysql.New(gormmysql.Config{Conn: db, SkipInitializeWithVersion: true})
	return gormHandle(must(gorm.Open(dialect, config)))
}

func gormHandle(orm *gorm.DB) handle {
	return handle{
		func(ctx context.Context, text string, arguments ...any) error {
			return orm.WithContext(ctx).Exec(text, arguments...).Error
		},
		func(ctx context.Context, query string) (value int64, err error) {
			err = orm.WithContext(ctx).Raw(query).Scan(&value).Error
			return value, err
		},
		func(ctx context.Context, work func(handle) error) error {
			inTx := func(tx *gorm.DB) error { return work(gormHandle(tx)) }
			return orm.WithContext(ctx).Transaction(inTx, readCommitted)
		},
	}
}

func withSqlx(db *sql.DB, d *database) handle {
	pool := sqlx.NewDb(db, d.driver)
	h := sqlxHandle(pool)
	h.transact = func(ctx context.Context, work func(handle) error) error {
		return transact(ctx, db, readCommitted, func(tx *sql.Tx) error {
			return work(sqlxHandle(&sqlx.Tx{Tx: tx, Mapper: pool.Mapper}))
		})
	}
	return h
}

func sqlxHandle(on interface {
	sqlx.ExecerContext
	sqlx.QueryerContext
}) handle {
	return handle{
		exec: func(ctx context.Context, text string, arguments ...any) error {
			return failure(on.ExecContext(ctx, text, arguments...))
		},
		number: func(ctx context.Context, query string) (value int64, err error) {
			err = sqlx.GetContext(ctx, on, &value, query)
			return value, err
		},
	}
}

// withEnt uses the driver to which ent's generated code sends all its statements.
func withEnt(db *sql.DB, _ *database) handle {
	pool := entsql.OpenDB(dialect.Postgres, db)
	h := entHandle(pool)
	h.transact = func(ctx context.Context, work func(handle) error) error {
		tx, err := pool.Tx(ctx)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		if err := work(entHandle(tx)); err != nil {
			return err
		}
		return tx.Commit()
	}
	return h
}

func entHandle(on dialect.ExecQuerier) handle {
	return handle{
		exec: func(ctx context.Context, text string, arguments ...any) error {
			return on.Exec(ctx, text, arguments, nil)
		},
		number: func(ctx context.Context, query string) (int64, error) {
			var rows entsql.Rows
			if err := on.Query(ctx, query, []any{}, &rows); err != nil {
				return 0, err
			}
			defer rows.Close()
			return entsql.ScanInt64(rows)
		},
	}
}

// withPreparedQueries prepares each statement behind a comment, like the code that sqlc generates.
func withPreparedQueries(db *sql.DB, _ *database) handle {
	h := preparedHandle(db.PrepareContext)
	h.transact = func(ctx context.Context, work func(handle) error) error {
		return transact(ctx, db, readCommitted, func(tx *sql.Tx) error {
			return work(preparedHandle(tx.PrepareContext))
		})
	}
	return h
}

func preparedHandle(prepare func(context.Context, string) (*sql.Stmt, error)) handle {
	return handle{
		exec: func(ctx context.Context, text string, arguments ...any) error {
			stmt, err := prepare(ctx, "-- name: Write :exec\n"+text)
			if err != nil {
				return err
			}
			defer stmt.Close()
			return failure(stmt.ExecContext(ctx, arguments...))
		},
		number: func(ctx context.Context, query string) (int64, error) {
			stmt, err := prepare(ctx, "-- name: Count :one\n"+query)
			if err != nil {
				return 0, err
			}
			defer stmt.Close()
			return number(stmt.QueryRowContext(ctx))
		},
	}
}

// withText begins and ends its transactions by statements.
func withText(db *sql.DB, d *database) handle {
	pool := sqlx.NewDb(db, d.driver)
	h := sqlxHandle(pool)
	h.transact = func(ctx context.Context, work func(handle) error) error {
		conn := must(pool.Connx(ctx))
		defer conn.Close()
		tx := sqlxHandle(conn)
		defer tx.exec(ctx, "ROLLBACK")
		for _, statement := range []string{"SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "BEGIN"} {
			if err := tx.exec(ctx, statement); err != nil {
				return err
			}
		}
		if err := work(tx); err != nil {
			return err
		}
		return tx.exec(ctx, "COMMIT")
	}
	return h
}

func TestTwoHoldersAndABystanderShareOneConnection(t *testing.T) {
	for _, u := range poolUsers {
		t.Run(u.name, func(t *testing.T) {
			const rounds = 3
			client, db := connect(t), u.open(true)
			defer db.Close()
			db.SetMaxOpenConns(1)
			h := u.adapt(db, u.database())
			first, a := lockOrder(t, client)
			second, b := lockOrder(t, client)
			// The guard rule reveals which ticket each statement has.
			var all sync.WaitGroup
			callers := map[int]context.Context{first: a.Context(), second: b.Context(), 0: unlocked}
			for own, ctx := range callers {
				all.Go(func() {
					for i := range 2 * rounds {
						order := []int{first, second}[i%2]
						write := func(h handle) error { return h.exec(ctx, entry(order, 0)) }
						for _, err := range []error{write(h), h.transact(ctx, write)} {
							isRefused := lockd.RefusalOf(err) == lockd.ErrNoTicket
							if (order == own && err != nil) || (order != own && !isRefused) {
								t.Errorf("the holder of %d wrote %d: %v", own, order, err)
							}
						}
					}
				})
			}
			all.Wait()
			equal(t, len(u.database().ledger(first)), 2*rounds)
			equal(t, a.FencedTransactions(), 4*rounds)
		})
	}
}
