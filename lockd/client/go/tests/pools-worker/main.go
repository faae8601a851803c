// Pools-worker is the worker for the benchmark of wrapped pools, which
// lockd/client/contract/benchmark.md describes.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/url"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"lockd.invalid/lockd"
)

type item struct {
	ID   int      `json:"id"`
	Name string   `json:"name"`
	Tags []string `json:"tags"`
}

// The inputs of the workloads, for one kind of database.
type inputs struct {
	update, lengthOfBytes, lengthOfText, parameters, text string

	bytes   []byte
	items   []item
	ids     []any
	updates int
}

func main() {
	ctx := lockd.WithoutLocks(context.Background())
	client := must(lockd.Config{TTL: time.Minute, Timeout: time.Minute}.Connect(ctx))
	defer client.Close()
	address, drivers := os.Args[1]+"?sslmode=disable", []string{"pgx", "postgres"}
	u := must(url.Parse(address))
	if u.Scheme == "mysql" {
		address, drivers = fmt.Sprintf("%s@tcp(%s)%s", u.User, u.Host, u.Path), []string{"mysql"}
	}
	in, plain, wrapped := newInputs(u.Scheme), map[string]*sql.DB{}, map[string]*sql.DB{}
	for _, name := range drivers {
		plain[name], wrapped[name] = must(sql.Open(name, address)), must(lockd.Open(name, address))
	}
	fmt.Println(strings.Join(drivers, " "))
	for {
		var driver, workload, side string
		var count int
		if _, err := fmt.Scanln(&driver, &workload, &side, &count); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		db, locks := plain[driver], 0
		if side != "plain" {
			db, locks = wrapped[driver], must(strconv.Atoi(side))
		}
		var spent int64
		under(ctx, client, locks, func(ctx context.Context) {
			spent = in.measure(ctx, db, workload, count)
		})
		fmt.Println(spent)
	}
}

func newInputs(scheme string) *inputs {
	in := &inputs{lengthOfBytes: "SELECT length(?)", lengthOfText: "SELECT length(?)"}
	placeholder := func(int) string { return "?" }
	if scheme == "postgres" {
		placeholder = func(at int) string { return fmt.Sprint("$", at) }
		in.lengthOfBytes, in.lengthOfText = "SELECT length($1::bytea)", "SELECT length($1::text)"
	}
	var placeholders, names []string
	for id := 1; id <= 1000; id++ {
		in.ids, placeholders = append(in.ids, id), append(placeholders, placeholder(id))
	}
	for id := range 5000 {
		in.items = append(in.items, item{id, "name", []string{"a", "b"}})
		names = append(names, fmt.Sprintf("'customer number %d'", id))
	}
	in.bytes = []byte(strings.Repeat("x", 256<<10))
	in.update = "UPDATE items SET n = n + 1 WHERE id = " + placeholder(1)
	in.parameters = "SELECT count(*) FROM items WHERE id IN (" + strings.Join(placeholders, ", ") + ")"
	in.text = "SELECT count(*) FROM items WHERE id = 1 AND name IN (" + strings.Join(names, ", ") + ");"
	return in
}

func under(ctx context.Context, client *lockd.Client, locks int, work func(context.Context)) {
	if locks == 0 {
		work(ctx)
		return
	}
	name := fmt.Sprint("pools/", locks)
	must(0, client.WithLock(ctx, name, func(ctx context.Context, _ *lockd.Lock) error {
		under(ctx, client, locks-1, work)
		return nil
	}))
}

func (in *inputs) measure(ctx context.Context, db *sql.DB, workload string, count int) int64 {
	begin := func() *sql.Tx {
		tx := must(db.BeginTx(ctx, nil))
		must(tx.ExecContext(ctx, in.update, in.nextID()))
		return tx
	}
	switch workload {
	case "autocommit":
		return timed(count, func() { must(db.ExecContext(ctx, in.update, in.nextID())) })
	case "transaction":
		return timed(count, func() { must(0, begin().Commit()) })
	}
	tx := begin()
	spent := timed(count, func() { in.operate(ctx, tx, workload) })
	return must(spent, tx.Commit())
}

func (in *inputs) operate(ctx context.Context, tx *sql.Tx, workload string) {
	var n int
	switch workload {
	case "statement":
		must(tx.ExecContext(ctx, in.update, in.nextID()))
	case "batch":
		statement := must(tx.PrepareContext(ctx, in.update))
		defer statement.Close()
		for range 100 {
			must(statement.ExecContext(ctx, in.nextID()))
		}
	case "bytes":
		must(0, tx.QueryRowContext(ctx, in.lengthOfBytes, in.bytes).Scan(&n))
	case "document":
		document := must(json.Marshal(map[string]any{"items": in.items}))
		must(0, tx.QueryRowContext(ctx, in.lengthOfText, string(document)).Scan(&n))
	case "parameters":
		must(0, tx.QueryRowContext(ctx, in.parameters, in.ids...).Scan(&n))
	case "text":
		must(0, tx.QueryRowContext(ctx, in.text).Scan(&n))
	case "rows":
		rows := must(tx.QueryContext(ctx, "SELECT id, n, id, n, id, n, id, n, id, name FROM items"))
		for name := ""; rows.Next(); {
			must(0, rows.Scan(&n, &n, &n, &n, &n, &n, &n, &n, &n, &name))
		}
		must(0, rows.Err())
	default:
		log.Fatal("unknown workload: ", workload)
	}
}

func (in *inputs) nextID() int {
	in.updates++
	return in.updates%10_000 + 1
}

// timed returns the CPU time of the process for count operations, in nanoseconds.
func timed(count int, operation func()) int64 {
	now := func() int64 {
		var usage syscall.Rusage
		must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
		return usage.Utime.Nano() + usage.Stime.Nano()
	}
	start := now()
	for range count {
		operation()
	}
	return now() - start
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
