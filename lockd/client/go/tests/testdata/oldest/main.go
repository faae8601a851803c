// Command oldest is built with the lowest supported version of each driver. It runs statements in
// each fenced form, and prints the three results of each.
//
// Its arguments are a client.toml, a driver, a DSN, a lock, and the statements.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"lockd.invalid/lockd"
)

func main() {
	ctx, driver, dsn := context.Background(), os.Args[2], os.Args[3]
	client := must(lockd.Config{File: os.Args[1], TTL: time.Hour, Timeout: time.Hour}.Connect(ctx))
	defer client.Close()
	lock := must(client.Lock(ctx, os.Args[4]))
	wrapped := must(lockd.Open(driver, dsn))
	for _, statement := range os.Args[5:] {
		tx := must(wrapped.BeginTx(lock.Context(), nil))
		if _, err := tx.Exec(statement); err != nil {
			report(err)
			tx.Rollback()
		} else {
			report(tx.Commit())
		}
		report(failure(must(wrapped.Prepare(statement)).ExecContext(lock.Context())))
		if driver != "pgx" {
			report(failure(wrapped.ExecContext(lock.Context(), statement)))
			continue
		}
		conn := must(pgx.Connect(ctx, dsn))
		report(lockd.FencedPgx(ctx, lock, conn, func(ctx context.Context, tx pgx.Tx) error {
			return failure(tx.Exec(ctx, statement))
		}))
	}
}

func report(err error) {
	if refusal := lockd.RefusalOf(err); refusal != nil {
		err = refusal
	}
	fmt.Println(err)
}

func failure[T any](_ T, err error) error { return err }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
