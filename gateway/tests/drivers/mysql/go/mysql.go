// Tests the gateway with go-sql-driver under database/sql: a transaction, a server-side prepared
// statement, and a query whose context times out.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/go-sql-driver/mysql"
)

const update = "UPDATE orders SET v = ? WHERE id = 1"

func main() {
	holder := open("MYSQL_LOGIN")
	transaction, err := holder.Begin()
	check(err)
	_, err = transaction.Exec(update, "by go-sql-driver")
	check(err)
	check(transaction.Commit())
	soon, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
	defer cancel()
	if _, err = open("MYSQL_LOGIN").ExecContext(soon, "DO sleep(60)"); err == nil {
		log.Fatal("not cancelled")
	}
	_, err = holder.Exec(update, "again")
	check(err)

	check(open("MYSQL_NEWER_LOGIN").Ping())
	_, err = holder.Exec(update, "late")
	var refusal *mysql.MySQLError
	if !errors.As(err, &refusal) || refusal.Number != 1644 {
		log.Fatalf("a stale write: %v", err)
	}
	fmt.Printf("go-sql-driver: %T, %d: %s\n", refusal, refusal.Number, refusal.Message)
}

// Opens a pool of one connection, which logs in under the user name in this variable.
func open(variable string) *sql.DB {
	env := os.Getenv
	address := env("MYSQL_HOST") + ":" + env("MYSQL_PORT")
	login := env(variable) + ":" + env("MYSQL_PASSWORD")
	db, err := sql.Open("mysql", fmt.Sprintf("%s@tcp(%s)/%s", login, address, env("MYSQL_DATABASE")))
	check(err)
	db.SetMaxOpenConns(1)
	return db
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
