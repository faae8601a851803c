// Command outbox is a queue of webhooks. Requests fill it without a lock, and a job drains it under
// one. Only this file knows lockd.
package main

import (
	"context"
	"errors"
	"log"
	"os"

	_ "github.com/jackc/pgx/v5/stdlib"
	"lockd.invalid/lockd"
)

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, arguments []string) error {
	db, err := lockd.Open("pgx", os.Getenv("DATABASE_URL")) // in place of sql.Open
	if err != nil {
		return err
	}
	defer db.Close()
	switch {
	case len(arguments) == 2 && arguments[0] == "enqueue":
		return enqueue(lockd.WithoutLocks(ctx), db, arguments[1])
	case len(arguments) != 1 || arguments[0] != "drain":
		return errors.New("usage: outbox enqueue URL | outbox drain")
	}
	client, err := lockd.Connect(ctx)
	if err != nil {
		return err
	}
	defer client.Close()
	isDrained := false
	err = client.WithLock(ctx, "outbox", func(ctx context.Context, _ *lockd.Lock) error {
		err := drain(ctx, db)
		isDrained = err == nil
		return err
	})
	if isDrained && err != nil {
		// The fenced commits stand, so the job has succeeded.
		log.Print("drained, but the release failed: ", err)
		return nil
	}
	return err
}
