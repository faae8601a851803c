// Native pgx as the interpreter of programs uses it.

package tests

import (
	"context"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"lockd.invalid/lockd"
)

// blocks runs work on one pool.
type blocks struct {
	// block runs fenced work under READ COMMITTED, or an ordinary transaction if the lock is nil.
	block   func(*lockd.Lock, func(txn) error) error
	execute executor
}

// A txn is the transaction of a block.
type txn struct {
	exec      executor
	execWith  func(statement string, arguments []any) error
	number    func(query string) (int64, error)
	batch     func(insert func(rows ...int) string, rows []int) error
	savepoint func(keep bool, work func(txn) error) error
	join      func(*lockd.Lock) error
	// nested runs work in an inner block, which joins through the context of the outer one.
	nested func(*lockd.Lock, func() error) error
}

func (tx txn) nesting(nested func(*lockd.Lock, func() error) error) txn {
	tx.nested = nested
	return tx
}

func pgxBlocks(t *testing.T, dsn string) blocks {
	ctx := t.Context()
	pool := must(pgxpool.New(ctx, dsn+"&pool_max_conns=2"))
	t.Cleanup(pool.Close)
	return blocks{
		execute: func(statement string) error { return failure(pool.Exec(ctx, statement)) },
		block: func(lock *lockd.Lock, work func(txn) error) error {
			if lock == nil {
				return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return work(pgxTxn(ctx, tx)) })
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
		join: func(lock *lockd.Lock) error { return lockd.FencePgx(ctx, lock, tx) },
	}
}

// live replaces a context that has ended, so that a late statement does not fail because of that.
func live(ctx context.Context) context.Context {
	if ctx.Err() != nil {
		return context.Background()
	}
	return ctx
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
