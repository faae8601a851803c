// The manual's recipe for a service of net/http, under concurrent requests.

package tests

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
)

const serves = `package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"lockd.invalid/lockd"
)

func main() {
	client, _ := lockd.Config{TTL: time.Minute, Timeout: time.Minute}.Connect(context.Background())
	db, _ := lockd.Open("pgx", os.Args[1])
	db.SetMaxOpenConns(3)
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		text, _ := io.ReadAll(r.Body)
		ctx := r.Context()
		run := func(ctx context.Context, _ *lockd.Lock) error {
			if r.URL.Path == "/forgetful" {
				ctx = context.Background()
			}
			_, err := db.ExecContext(ctx, string(text))
			return err
		}
		if name := r.URL.Query().Get("lock"); name != "" {
			fmt.Fprint(w, client.WithLock(ctx, name, run))
		} else {
			fmt.Fprint(w, run(ctx, nil))
		}
	})
	EXAMPLE
	listener, _ := net.Listen("tcp", "127.0.0.1:0")
	fmt.Println("listening on", listener.Addr())
	server.Serve(listener)
}
`

func TestServiceOfTheManualServesUnlockedRequestsBesideLockedOnes(t *testing.T) {
	const callers, rounds = 8, 15
	d := postgres()
	source := strings.Replace(serves, "EXAMPLE", documented("Mark your entry points"), 1)
	program := command(buildWithPgx(source), fmt.Sprintf(d.dsn, d.gateway))
	program.Env = append(os.Environ(), "LOCKD_CONFIG="+sharedCell().config("client"))
	service := start(program, syscall.SIGKILL)
	defer service.stop(syscall.SIGKILL)
	address := service.await(`listening on (\S+)\n`)
	send := func(path, statement, want string) {
		response := must(http.Post("http://"+address+path, "text/plain", strings.NewReader(statement)))
		defer response.Body.Close()
		if got := string(must(io.ReadAll(response.Body))); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", path, got, want)
		}
	}
	order, name := newOrder()
	plain := entryIn("plain_ledger", order, 0)
	var all sync.WaitGroup
	for range callers {
		all.Go(func() {
			for range rounds {
				send("/?lock="+name, entry(order, 0), "<nil>") // the guard rule needs the ticket
				send("/", plain, "<nil>")
				send("/forgetful?lock="+name, plain, "has no lock")
			}
		})
	}
	all.Wait()
	equal(t, len(d.ledger(order)), callers*rounds)
	equal(t, len(d.tokensIn("plain_ledger", order)), callers*rounds)
	service.await("refused a statement")
}
