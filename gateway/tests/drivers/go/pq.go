// Tests the gateway with lib/pq under database/sql: a transaction with COPY, and a query whose
// context times out.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/lib/pq"
)

const update = "UPDATE orders SET v = $1 WHERE id = 1"

func main() {
	// The ticket is in the connection options, so that each connection that the pool opens presents
	// it.
	holder := open("TICKET")
	transaction, err := holder.Begin()
	check(err)
	copying, err := transaction.Prepare(pq.CopyIn("orders", "id", "v"))
	check(err)
	_, err = copying.Exec(6000, "copied")
	check(err)
	_, err = copying.Exec()
	check(err)
	check(copying.Close())
	_, err = transaction.Exec(update, "by pq")
	check(err)
	check(transaction.Commit())
	soon, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
	defer cancel()
	if _, err = holder.ExecContext(soon, "SELECT pg_sleep(60)"); err == nil {
		log.Fatal("not cancelled")
	}
	_, err = holder.Exec(update, "again")
	check(err)

	// The successor ends the holder's connection, and the pool's next one is refused.
	check(open("NEWER_TICKET").Ping())
	_, err = holder.Exec(update, "late")
	var refusal *pq.Error
	if !errors.As(err, &refusal) || refusal.Code != "FN001" {
		log.Fatalf("a stale write: %v", err)
	}
	fmt.Printf("lib/pq: %T, %s: %s\n", refusal, refusal.Code, refusal.Message)
}

func open(ticket string) *sql.DB {
	options := fmt.Sprintf("sslmode=disable options='-c fence.ticket=%s'", os.Getenv(ticket))
	db, err := sql.Open("postgres", options)
	check(err)
	db.SetMaxOpenConns(1)
	return db
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
