// The libraries as the interpreter of programs uses them.

package tests

import (
	"context"
	"database/sql"
	"fmt"
	"testing"

	"github.com/XSAM/otelsql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/gorm"

	"lockd.invalid/lockd"
)

type subject struct {
	name     string
	database func() *database
	open     func(t *testing.T, dsn string) blocks
}

var subjects = []subject{
	{"pgxpool", postgres, pgxBlocks},
	{"pgx stdlib", postgres, sqlBlocks("pgx", false)},
	{"pq", postgres, sqlBlocks("postgres", false)},
	{"gorm", postgres, sqlBlocks("pgx", true)},
	{"traced pgx", postgres, sqlBlocks(must(otelsql.Register("pgx")), false)},
	{"mysql", mariadb, sqlBlocks("mysql", false)},
	{"traced mysql", mariadb, sqlBlocks(must(otelsql.Register("mysql")), false)},
	{"wrapped pq", postgres, sqlBlocks(wrapped("postgres"), false)},
	{"wrapped mysql", mariadb, sqlBlocks(wrapped("mysql"), false)},
}

// blocks runs work on one pool.
type blocks struct {
	// block runs fenced work under READ COMMITTED, or an ordinary transaction if the lock is nil.
	block   func(*lockd.Lock, func(txn) error) error
	execute executor
}

// A txn is the transaction of a block.
type txn struct {
	exec             executor
	execWith         func(statement string, arguments []any) error
	number           func(query string) (int64, error)
	batch            func(insert func(rows ...int) string, rows []int) error
	savepoint        func(keep bool, work func(txn) error) error
	commit, rollback func() error
	join             func(*lockd.Lock) error
	// nested runs work in an inner block, which joins through the context of the outer one.
	nested func(*lockd.Lock, func() error) error
}

func (tx txn) nesting(nested func(*lockd.Lock, func() error) error) txn {
	tx.nested = nested
	return tx
}

// ordinary runs work in a transaction without lockd. Like pgx.BeginFunc, it fails if the work has
// rolled the transaction back and returns nil.
func ordinary(tx txn, work func(txn) error) error {
	defer tx.rollback()
	commit, committed := tx.commit, false
	tx.commit = func() error {
		err := commit()
		committed = committed || err == nil
		return err
	}
	if err := work(tx); err != nil || committed {
		return err
	}
	return commit()
}

func pgxBlocks(t *testing.T, dsn string) blocks {
	ctx := t.Context()
	pool := must(pgxpool.New(ctx, dsn+"&pool_max_conns=2"))
	t.Cleanup(pool.Close)
	return blocks{
		execute: func(statement string) error { return failure(pool.Exec(ctx, statement)) },
		block: func(lock *lockd.Lock, work func(txn) error) error {
			if lock == nil {
				return ordinary(pgxTxn(ctx, must(pool.Begin(ctx))), work)
			}
			return lockd.FencedPgx(ctx, lock, pool, func(ctx context.Context, tx pgx.Tx) error {
				return work(pgxTxn(ctx, tx).nesting(func(lock *lockd.Lock, work func() error) error {
					return lockd.FencedPgx(ctx, lock, pool, func(context.Context, pgx.Tx) error { return work() })
				}))
			})
		},
	}
}

func pgxTxn(ctx context.Context, tx pgx.Tx) txn {
	return txn{
		exec:     func(statement string) error { return failure(tx.Exec(live(ctx), statement)) },
		execWith: func(text string, values []any) error { return failure(tx.Exec(ctx, text, values...)) },
		number: func(query string) (int64, error) {
			return number(tx.QueryRow(ctx, query, pgx.QueryExecModeSimpleProtocol))
		},
		batch: func(insert func(...int) string, rows []int) error {
			batch := new(pgx.Batch)
			for _, row := range rows {
				batch.Queue(insert(row))
			}
			return tx.SendBatch(ctx, batch).Close()
		},
		savepoint: func(keep bool, work func(txn) error) error {
			inner, err := tx.Begin(ctx)
			if err == nil {
				err = work(pgxTxn(ctx, inner))
			}
			if err != nil {
				return err
			} else if keep {
				return inner.Commit(ctx)
			}
			return inner.Rollback(ctx)
		},
		commit:   func() error { return tx.Commit(ctx) },
		rollback: func() error { return tx.Rollback(ctx) },
		join:     func(lock *lockd.Lock) error { return lockd.FencePgx(ctx, lock, tx) },
	}
}

// live replaces a context that has ended, so that a late statement does not fail because of that.
func live(ctx context.Context) context.Context {
	if ctx.Err() != nil {
		return context.Background()
	}
	return ctx
}

func sqlBlocks(driver string, usesGorm bool) func(*testing.T, string) blocks {
	return func(t *testing.T, dsn string) blocks {
		db := must(sql.Open(driver, dsn))
		db.SetMaxOpenConns(2)
		t.Cleanup(func() { db.Close() })
		adapt := sqlTxn
		if usesGorm {
			adapt = gormTxn(db)
		}
		ctx, options := t.Context(), &sql.TxOptions{Isolation: sql.LevelReadCommitted}
		return blocks{
			execute: func(statement string) error { return failure(db.Exec(statement)) },
			block: func(lock *lockd.Lock, work func(txn) error) error {
				if lock == nil {
					return ordinary(adapt(ctx, must(db.BeginTx(ctx, options))), work)
				}
				return lock.FencedTx(ctx, db, options, func(ctx context.Context, tx *sql.Tx) error {
					return work(adapt(ctx, tx).nesting(func(lock *lockd.Lock, work func() error) error {
						return lock.Fenced(ctx, db, func(context.Context, *sql.Tx) error { return work() })
					}))
				})
			},
		}
	}
}

func sqlTxn(ctx context.Context, tx *sql.Tx) txn {
	return withStatements(txn{
		exec:     func(text string) error { return failure(tx.ExecContext(live(ctx), text)) },
		number:   func(query string) (int64, error) { return number(tx.QueryRowContext(ctx, query)) },
		execWith: func(text string, values []any) error { return failure(tx.Exec(text, values...)) },
		commit:   tx.Commit,
		rollback: tx.Rollback,
		join:     func(lock *lockd.Lock) error { return lock.Fence(ctx, tx) },
	}, 0)
}

func gormTxn(db *sql.DB) func(context.Context, *sql.Tx) txn {
	orm := openGorm(db)
	return func(ctx context.Context, tx *sql.Tx) txn {
		// GORM keeps the error of a Commit or Rollback in its handle, so each call gets a new one.
		inTx := func() *gorm.DB {
			inTx := orm.WithContext(live(ctx))
			inTx.Statement.ConnPool = tx
			return inTx
		}
		return withStatements(txn{
			exec:     func(statement string) error { return inTx().Exec(statement).Error },
			execWith: func(text string, values []any) error { return inTx().Exec(text, values...).Error },
			number: func(query string) (value int64, err error) {
				err = inTx().Raw(query).Scan(&value).Error
				return value, err
			},
			commit:   func() error { return inTx().Commit().Error },
			rollback: func() error { return inTx().Rollback().Error },
			join:     func(lock *lockd.Lock) error { return lock.Fence(ctx, inTx().Statement.ConnPool) },
		}, 0)
	}
}

// withStatements adds batches and savepoints as SQL text.
func withStatements(tx txn, depth int) txn {
	tx.batch = func(insert func(...int) string, rows []int) error { return tx.exec(insert(rows...)) }
	tx.savepoint = func(keep bool, work func(txn) error) error {
		name := fmt.Sprint("SAVEPOINT level_", depth)
		err := tx.exec(name)
		if err == nil {
			err = work(withStatements(tx, depth+1))
		}
		if err != nil {
			return err
		} else if keep {
			return tx.exec("RELEASE " + name)
		}
		return tx.exec("ROLLBACK TO " + name)
	}
	return tx
}
