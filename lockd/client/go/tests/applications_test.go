// Programs that are modules of their own: the example, and one with old drivers.

package tests

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"lockd.invalid/lockd"
)

func buildModule(path string, flags ...string) string {
	program := directory() + "/program"
	run(command("go", append([]string{"build", "-C", path, raceFlag(), "-o", program}, flags...)...))
	return program
}

func TestPausedJobOfTheExampleCannotOverwriteItsSuccessor(t *testing.T) {
	example, d := checkout+"/examples/go", postgres()
	program, admin := buildModule(example), d.open(t, d.admin)
	must(admin.Exec(string(must(os.ReadFile(example+"/schema.sql"))) + "GRANT ALL ON webhooks TO app"))
	defer admin.Exec("DROP TABLE webhooks")
	outbox := func(arguments ...string) *exec.Cmd {
		cmd := command(program, arguments...)
		cmd.Env = append(os.Environ(),
			"DATABASE_URL="+fmt.Sprintf(d.dsn, d.gateway), "LOCKD_CONFIG="+sharedCell().config("client"))
		return cmd
	}
	var deliveries atomic.Int32
	reached, paused := make(chan bool), make(chan bool)
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if deliveries.Add(1) == 1 {
			close(reached)
			<-paused
			w.WriteHeader(http.StatusGatewayTimeout)
		}
	}))
	defer receiver.Close()

	run(outbox("enqueue", receiver.URL))
	first := start(outbox("drain"), syscall.SIGKILL)
	receive(t, reached)
	check(first.Process.Signal(syscall.SIGSTOP))
	run(outbox("enqueue", receiver.URL))
	close(paused)
	breakLock("outbox", "--now") // fails if the lease has run out meanwhile
	run(outbox("drain"))
	check(first.Process.Signal(syscall.SIGCONT))
	first.await("the lock is lost")
	equal(t, must(number(admin.QueryRow("SELECT count(*) FROM webhooks WHERE result = '200 OK'"))), 2)
}

func TestLowestVersionsOfTheDriversWorkAndOlderOnesAreRefused(t *testing.T) {
	const module, forms = "testdata/oldest", 3
	write := func(program, driver string, d *database) (results string, written int) {
		order, name := newOrder()
		results = run(command(program, sharedCell().config("client"), driver,
			fmt.Sprintf(d.dsn, d.gateway), name, entry(order, 0), entry(-order, 0)))
		return results, len(d.ledger(order))
	}
	program := buildModule(module)
	want := strings.Repeat("<nil>\n", forms) + strings.Repeat(lockd.ErrNoTicket.Error()+"\n", forms)
	databases := map[string]*database{"pgx": postgres(), "postgres": postgres(), "mysql": mariadb()}
	for driver, d := range databases {
		results, written := write(program, driver, d)
		equal(t, results, want)
		equal(t, written, forms)
	}

	older := directory()
	check(os.CopyFS(older, os.DirFS(module)))
	run(command("go", "mod", "edit", "-require=github.com/lib/pq@v1.9.0", older+"/go.mod"))
	program = buildModule(module, "-mod=mod", "-modfile="+older+"/go.mod")
	results, written := write(program, "postgres", postgres())
	equal(t, strings.Count(results, "v1.9.0 is older than v1.10.0"), 2*forms)
	equal(t, written, 0)
}
