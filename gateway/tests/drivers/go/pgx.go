// Tests the gateway with pgx and its pool: a batch, a transaction, and cached prepared statements.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/jackc/pgconn"
	"github.com/jackc/pgx/v4"
	"github.com/jackc/pgx/v4/pgxpool"
)

const present = "SELECT set_config('fence.ticket', $1, true)"
const update = "UPDATE orders SET v = $1 WHERE id = 1"

func main() {
	ctx := context.Background()
	config, err := pgxpool.ParseConfig("sslmode=disable pool_max_conns=1")
	check(err)
	holder, err := pgxpool.ConnectConfig(ctx, config)
	check(err)
	write := func(value string) error {
		return holder.BeginFunc(ctx, func(transaction pgx.Tx) error {
			if _, err := transaction.Exec(ctx, present, os.Getenv("TICKET")); err != nil {
				return err
			}
			batch := &pgx.Batch{}
			for number := 0; number < 10; number++ {
				batch.Queue(update, value)
			}
			return transaction.SendBatch(ctx, batch).Close()
		})
	}
	check(write("by pgx"))

	_, err = pgx.Connect(ctx, "sslmode=disable fence.ticket="+os.Getenv("NEWER_TICKET"))
	check(err)
	err = write("late")
	var refusal *pgconn.PgError
	if !errors.As(err, &refusal) || refusal.Code != "FN001" {
		log.Fatalf("a stale write: %v", err)
	}
	fmt.Printf("pgx 4: %T, %s: %s\n", refusal, refusal.Code, refusal.Message)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
