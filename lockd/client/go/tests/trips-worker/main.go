// Trips-worker is a worker for `loadtest trips`, whose contract is in loadtest/README.md.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"fmt"
	"log"
	"net/url"
	"os"
	"strings"
	"time"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/redis/go-redis/v9"
	"lockd.invalid/lockd"
)

const lockName = "orders/go"

// A writer runs one transaction, which is fenced unless lock is nil.
type writer func(lock *lockd.Lock, table string) error

func main() {
	ctx := context.Background()
	client := must(lockd.Config{File: os.Args[1]}.Connect(ctx))
	defer client.Close()
	lock := must(client.Lock(ctx, lockName))
	fmt.Println("postgres:go-sql postgres:go-pgx mariadb:go-sql redis:go-redis redis-data:go-redis")

	drivers := map[string]func(context.Context, string) writer{
		"go-sql": withSQL, "go-pgx": withPgx, "go-redis": withRedis,
	}
	writers := map[string]writer{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		verb, target, _ := strings.Cut(input.Text(), " ")
		if driver, address, ok := strings.Cut(target, " "); ok && writers[target] == nil {
			writers[target] = drivers[driver](ctx, address)
		}
		switch verb {
		case "relock":
			must(0, lock.Unlock(ctx))
			lock = must(client.Lock(ctx, lockName))
		case "fenced":
			must(0, writers[target](lock, "orders"))
		default:
			must(0, writers[target](nil, "plain_orders"))
		}
		fmt.Println("done")
	}
}

func withSQL(ctx context.Context, address string) writer {
	driver, placeholder := "pgx", "$1"
	if u := must(url.Parse(address)); u.Scheme == "mysql" {
		driver, placeholder = "mysql", "?"
		// Without interpolation, the driver prepares each statement in a round trip of its own.
		address = fmt.Sprintf("%s@tcp(%s)%s?interpolateParams=true", u.User, u.Host, u.Path)
	}
	plain, wrapped := must(sql.Open(driver, address)), must(lockd.Open(driver, address))
	return func(lock *lockd.Lock, table string) error {
		ctx, db := ctx, plain
		if lock != nil {
			ctx, db = lock.Lend(ctx), wrapped
		}
		tx := must(db.BeginTx(ctx, nil))
		must(tx.ExecContext(ctx, update(table, placeholder), time.Now().String()))
		return tx.Commit()
	}
}

func withPgx(ctx context.Context, address string) writer {
	pool := must(pgxpool.New(ctx, address))
	return func(lock *lockd.Lock, table string) error {
		work := func(ctx context.Context, tx pgx.Tx) error {
			_, err := tx.Exec(ctx, update(table, "$1"), time.Now().String())
			return err
		}
		if lock != nil {
			return lockd.FencedPgx(ctx, lock, pool, work)
		}
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return work(ctx, tx) })
	}
}

func withRedis(ctx context.Context, address string) writer {
	client := redis.NewClient(must(redis.ParseURL(address)))
	return func(lock *lockd.Lock, table string) error {
		key, value := table+":1", time.Now().String()
		if lock == nil {
			return client.Set(ctx, key, value, 0).Err()
		}
		return lockd.FencedRedis(ctx, lock, client, func(ctx context.Context, conn *redis.Conn) error {
			return conn.Set(ctx, key, value, 0).Err()
		})
	}
}

func update(table, placeholder string) string {
	return "UPDATE " + table + " SET state = " + placeholder + " WHERE id = 1"
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
