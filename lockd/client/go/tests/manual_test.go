// Runs the programs and install commands of docs/clients/go.md in projects outside the checkout.

package tests

import (
	"database/sql"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"testing"
)

var checkout = must(filepath.Abs("../../../.."))

// documented returns the first block of code below a heading of the manual.
func documented(heading string) string {
	manual := must(os.ReadFile(checkout + "/docs/clients/go.md"))
	block := regexp.MustCompile("(?ms)^#+ " + heading + "$.*?^```\\w+\n(.*?)^```")
	return string(block.FindSubmatch(manual)[1])
}

// raceFlag makes a build reuse the packages that were compiled for these tests.
func raceFlag() string {
	info, _ := debug.ReadBuildInfo()
	race := debug.BuildSetting{Key: "-race", Value: "true"}
	return fmt.Sprint("-race=", slices.Contains(info.Settings, race))
}

// build makes a module of one file, runs a script in it, and returns the path of its program.
func build(source, script string, variables ...string) string {
	project := directory()
	check(os.WriteFile(project+"/main.go", []byte(source), 0o600))
	shell := command("sh", "-ec", "go mod init example\n"+script+"go build -o program "+raceFlag())
	shell.Dir, shell.Env = project, append(os.Environ(), variables...)
	run(shell)
	return project + "/program"
}

// fromCheckout returns the lines of the manual's first run that add the module to a project.
func fromCheckout() string {
	script := strings.TrimPrefix(documented("Run it"), "go mod init example\n")
	return strings.TrimSuffix(script, "go run .\n")
}

// buildWithPgx builds a program that imports pgx, and returns its path.
func buildWithPgx(source string) string {
	pgx := strings.Fields(run(command("go", "list", "-m", "github.com/jackc/pgx/v5")))
	// The pinned version and its checksums make the test independent of new releases.
	sums := must(filepath.Abs("go.sum"))
	pin := fmt.Sprintf("go mod edit -require %s@%s\ncp %q .\n", pgx[0], pgx[1], sums)
	return build(source, pin+fromCheckout(), "CHECKOUT="+checkout)
}

func TestFirstLockOfTheManualRunsAsWritten(t *testing.T) {
	shell := command("sh", "-ec", documented("Run it"))
	shell.Dir = directory()
	check(os.WriteFile(shell.Dir+"/main.go", []byte(documented("A first lock")), 0o600))
	sharedCell().find(t, "leader")
	shell.Env = append(os.Environ(),
		"CHECKOUT="+checkout, "LOCKD_CONFIG="+sharedCell().config("client"))
	output := run(shell)
	if !regexp.MustCompile(`^holding orders/42 with token \d+\n$`).MatchString(output) {
		t.Fatal(output)
	}
}

const hangs = `package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"lockd.invalid/lockd"
)

func main() {
	ctx := context.Background()
	client, _ := lockd.Config{TTL: time.Minute, Timeout: time.Minute}.Connect(ctx)
	defer client.Close()
	work := func(_ context.Context, lock *lockd.Lock) error {
		<-lock.Context().Done()
		return nil
	}
	EXAMPLE
	fmt.Println("lost:", errors.Is(err, lockd.ErrLost))
	select {} // the warning is logged in the background
}
`

func TestLimitOfTheManualIsReportedAndLoggedByDefault(t *testing.T) {
	example := strings.Replace(documented("Replace a holder that hangs"), "Minute", "Millisecond", 1)
	source := strings.Replace(hangs, "EXAMPLE", example, 1)
	program := command(build(source, fromCheckout(), "CHECKOUT="+checkout))
	program.Env = append(os.Environ(), "LOCKD_CONFIG="+sharedCell().config("client"))
	holder := start(program, syscall.SIGKILL)
	equal(t, holder.await(`lost: (\w+)\n`), "true")
	holder.await(`WARN lockd: lost a lock .*orders/42.*AtMost\(5ms\)`)
}

const ships = `package main

import (
	"context"
	"log"
	"os"

	_ "github.com/jackc/pgx/v5/stdlib"
	"lockd.invalid/lockd"
)

func main() {
	ctx := context.Background()
	client, err := lockd.Connect(ctx)
	if err != nil {
		panic(err)
	}
	defer client.Close()
	EXAMPLE
	if err != nil {
		panic(err)
	}
}
`

func TestProgramOfTheManualWritesThroughOneForwardedPort(t *testing.T) {
	program := buildWithPgx(strings.Replace(ships, "EXAMPLE", documented("Fence the work"), 1))
	c, d, sockets := sharedCell(), postgres(), directory()
	_, follower := c.find(t, "follower")
	ports := map[string]string{"7400": follower, "5432": "127.0.0.1:" + d.gateway}
	for port, address := range ports {
		listener := must(net.Listen("unix", sockets+"/"+port))
		defer listener.Close()
		go forward(listener, "tcp", address)
	}
	laptop := role("laptop", sockets, program)
	laptop.Env = append(laptop.Env, "DATABASE_URL="+fmt.Sprintf(d.dsn, "5432"),
		"LOCKD_CONFIG="+c.edited("nodes", `["127.0.0.1:7400"]`))
	laptop.SysProcAttr.Cloneflags = syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET
	laptop.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
	run(laptop)

	db := must(sql.Open("pgx", fmt.Sprintf(d.dsn, d.port)))
	defer db.Close()
	var shipped bool
	check(db.QueryRow("SELECT shipped FROM orders WHERE id = 42").Scan(&shipped))
	equal(t, shipped, true)
}

// playLaptop runs a program in a network namespace that has only two forwarded ports: one to a
// node and one to the gateway.
func playLaptop() {
	run(command("ip", "link", "set", "lo", "up"))
	for _, port := range []string{"7400", "5432"} {
		go forward(must(net.Listen("tcp", "127.0.0.1:"+port)), "unix", os.Args[1]+"/"+port)
	}
	run(command(os.Args[2]))
}

const shipsWithPgx = `package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"lockd.invalid/lockd"
)

func main() {
	ctx := context.Background()
	client, _ := lockd.Config{TTL: time.Minute, Timeout: time.Minute}.Connect(ctx)
	defer client.Close()
	lock, _ := client.Lock(ctx, "orders/42")
	pool, _ := pgx.Connect(ctx, os.Args[1])
	EXAMPLE
	fmt.Print(err, lock.FencedTransactions())
}
`

func TestPgxBlockOfTheManualCommitsUnderItsLock(t *testing.T) {
	example := strings.Replace(documented("pgx without `database/sql`"), "42", "-42", 1)
	source := strings.Replace(shipsWithPgx, "EXAMPLE", example, 1)
	program := command(buildWithPgx(source), fmt.Sprintf(postgres().dsn, postgres().gateway))
	program.Env = append(os.Environ(), "LOCKD_CONFIG="+sharedCell().config("client"))
	equal(t, run(program), "<nil> 1")
}

const shipsTwice = `package main

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"lockd.invalid/lockd"
)

func main() {
	log.SetOutput(os.Stdout)
	ctx := context.Background()
	db, _ := lockd.Open("pgx", os.Args[1])
	client, err := lockd.Config{TTL: time.Minute, Timeout: time.Minute}.Connect(ctx)
	if err != nil {
		panic(err)
	}
	defer client.Close()
	err = ship(ctx, client, db)
	db.Close()
	fmt.Print(err, ship(ctx, client, db))
}
`

func TestFlagOfTheManualHidesOnlyALossAfterTheCommit(t *testing.T) {
	const start = "_ *lockd.Lock) error {"
	edits := strings.NewReplacer("42", "-42", start, "l *lockd.Lock) error { defer l.SimulateLoss()")
	source := shipsTwice + edits.Replace(documented("A release that fails after the commit"))
	program := command(buildWithPgx(source), fmt.Sprintf(postgres().dsn, postgres().gateway))
	program.Env = append(os.Environ(), "LOCKD_CONFIG="+sharedCell().config("client"))
	want := regexp.MustCompile("shipped, but the release failed.*\n<nil> sql: database is closed")
	if output := run(program); !want.MatchString(output) {
		t.Fatal(output)
	}
}

const failsInItsFirstTerm = `package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"time"

	"lockd.invalid/lockd"
)

func main() {
	log.SetOutput(io.Discard)
	ctx, terms := context.Background(), 0
	client, err := lockd.Config{Timeout: time.Minute}.Connect(ctx)
	if err != nil {
		panic(err)
	}
	work := func(context.Context, *lockd.Lock) error {
		if terms++; terms == 1 {
			return io.ErrUnexpectedEOF
		}
		return nil
	}
	err = keepCampaigning(ctx, client, work)
	client.Close()
	fmt.Print(err, terms > 1, errors.Is(keepCampaigning(ctx, client, work), lockd.ErrClosed))
}
`

func TestElectionOfTheManualOutlastsFailedWorkButNotItsClient(t *testing.T) {
	source := failsInItsFirstTerm + documented("Elect a leader")
	program := command(build(source, fromCheckout(), "CHECKOUT="+checkout))
	program.Env = append(os.Environ(), "LOCKD_CONFIG="+sharedCell().config("client"))
	equal(t, run(program), "<nil> true true")
}

const printsALock = `package main

import (
	"context"
	"fmt"
	"time"

	"lockd.invalid/lockd"
)

func main() {
	client, err := lockd.Config{Timeout: time.Minute}.Connect(context.Background())
	if err != nil {
		panic(err)
	}
	defer client.Close()
	lock, _ := client.Lock(context.Background(), "installed")
	fmt.Print(lock.Name())
}
`

func TestModuleInstallsFromAGitURLAndFromAnArchive(t *testing.T) {
	// Make a git repository of the working files, which may not be committed yet.
	repository := directory()
	check(os.CopyFS(repository+"/lockd/client/go", os.DirFS("..")))
	commit := command("sh", "-ec", `git init -q -b main; git add .
		git -c user.name=test -c user.email=test@example.invalid commit -q -m copy`)
	commit.Dir, commit.Env = repository, append(os.Environ(), "GIT_CONFIG_GLOBAL="+os.DevNull)
	run(commit)

	for _, heading := range []string{"From a git URL", "From a module archive"} {
		home := directory()
		program := command(build(printsALock, documented(heading),
			"CHECKOUT="+repository, "URL=file://"+repository, "PROXY="+home+"/proxy",
			// The commands must change none of the user's settings, and find nothing in a cache.
			"GIT_CONFIG_GLOBAL="+home+"/git", "GOENV="+home+"/env", "GOMODCACHE="+home+"/modules",
			"GOFLAGS=-modcacherw", "GOPROXY=off"))
		program.Env = append(os.Environ(), "LOCKD_CONFIG="+sharedCell().config("client"))
		equal(t, run(program), "installed")
	}
}
