package tests

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"

	"lockd.invalid/lockd"
)

var errWork = errors.New("the work failed")

// writing returns work that appends the lock's token to an order's ledger.
func writing(order int, lock *lockd.Lock) work {
	return func(_ context.Context, execute executor) error {
		return execute(entry(order, lock.Token()))
	}
}

func expectLedger(t *testing.T, d *database, order int, locks ...*lockd.Lock) {
	t.Helper()
	isOf := func(token uint64, lock *lockd.Lock) bool { return token == lock.Token() }
	if tokens := d.ledger(order); !slices.EqualFunc(tokens, locks, isOf) {
		t.Fatalf("the ledger has %v, want %d other tokens", tokens, len(locks))
	}
}

func TestFencedCommitsOnlyWorkThatSucceedsAndLeavesNoTicket(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		order, name := newOrder()
		lock := must(connect(t).Lock(t.Context(), name))
		after := func(ending func() error) error {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			return p.fenced(ctx, lock, func(_ context.Context, execute executor) error {
				check(execute(entry(order, lock.Token())))
				if ending == nil {
					cancel()
					return nil
				}
				return ending()
			})
		}
		expect(t, after(func() error { return errWork }), errWork)
		// database/sql may have rolled back by the time of the commit.
		cancelled := after(nil)
		equal(t, errors.Is(cancelled, context.Canceled) || cancelled == sql.ErrTxDone, true)
		func() {
			defer func() { equal[any](t, recover(), errWork) }()
			after(func() error { panic(errWork) })
		}()
		expect(t, after(func() error { return nil }))
		expect(t, p.serializable(t.Context(), lock, writing(order, lock)))
		contains(t, p.execute(entry(order, 0)), "ticket")
		expectLedger(t, p.database, order, lock, lock)

		expect(t, lock.Unlock(t.Context()))
		expect(t, p.fenced(t.Context(), lock, writing(order, lock)), lockd.ErrUnlocked)
	})
}

func TestRefusalsOfTheGatewayWorkWithErrorsIs(t *testing.T) {
	p := pgxPool(t)
	client, ctx := connect(t), t.Context()
	order, name := newOrder()
	other, otherName := newOrder()
	both := must(client.LockAll(ctx, []string{name, otherName}, lockd.Shared(otherName)))
	expect(t, p.fenced(ctx, both, writing(order, both)))
	expect(t, p.fenced(ctx, both, writing(other, both)), lockd.ErrNoTicket)
	shared := must(client.Lock(ctx, otherName, lockd.Shared()))
	expect(t, p.fenced(ctx, shared, writing(other, shared)), lockd.ErrInvalidTicket)

	inner := must(client.Lock(ctx, lockOf(-order)))
	expect(t, p.serializable(ctx, both, func(ctx context.Context, execute executor) error {
		check(execute("SELECT count(*) FROM ledger"))
		return p.fenced(ctx, inner, writing(-order, inner))
	}), lockd.ErrMisplacedTicket)
}

func TestIgnoredErrorOfAStatementIsADefiniteRollback(t *testing.T) {
	order, lock := lockOrder(t, connect(t))
	err := pgxPool(t).fenced(t.Context(), lock, func(_ context.Context, execute executor) error {
		check(execute(entry(order, lock.Token())))
		contains(t, execute("SELECT 1/0"), "division by zero")
		return nil
	})
	expect(t, err, lockd.ErrRolledBack, pgx.ErrTxCommitRollback)
	contains(t, err, "ignored a statement's error")
	equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
	expectLedger(t, postgres(), order)
}

func TestWriteThroughThePoolIsRefusedWithAHint(t *testing.T) {
	p := pgxPool(t)
	order, name := newOrder()
	lock := must(connect(t).Lock(t.Context(), name))
	err := p.fenced(t.Context(), lock, func(context.Context, executor) error {
		return p.execute(entry(order, lock.Token()))
	})
	expect(t, err, lockd.ErrNoTicket)
	contains(t, err, fmt.Sprintf("[%q], and a write through the pool has none", name))
}

func TestWorkDoesNotRunWithoutAGateway(t *testing.T) {
	lock := must(connect(t).Lock(t.Context(), t.Name()))
	err := nativePgx.openAt(t, postgres().port).fenced(t.Context(), lock, nil)
	expect(t, err, lockd.ErrNoGateway)
}

func TestHolderThatHasNotHeardOfItsLossIsRefusedAsStale(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		order, name := newOrder()
		client, network := connectThrough(t, lockd.Config{})
		old := must(client.Lock(t.Context(), name))
		network.cut()
		expect(t, breakLock(name, "--now"))
		next := must(connect(t).Lock(t.Context(), name))
		expect(t, p.fenced(t.Context(), next, writing(order, next)))

		expect(t, old.Err())
		expect(t, p.fenced(t.Context(), old, writing(order, old)), lockd.ErrStale, lockd.ErrLost)
		expect(t, context.Cause(old.Context()), lockd.ErrStale)
		expectLedger(t, p.database, order, next)
	})
}

func TestConnectionThatTheFenceEndsIsReportedAsALoss(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		order, name := newOrder()
		client, network := connectThrough(t, lockd.Config{})
		old := must(client.Lock(t.Context(), name))
		var next *lockd.Lock
		expect(t, p.fenced(t.Context(), old, func(_ context.Context, execute executor) error {
			check(execute(entry(order, old.Token())))
			network.cut()
			check(breakLock(name, "--now"))
			next = must(connect(t).Lock(t.Context(), name))
			check(p.fenced(t.Context(), next, writing(order, next)))
			network.mend()
			return execute(entry(order, old.Token()))
		}), lockd.ErrLost)
		expectLedger(t, p.database, order, next)
	})
}

func TestLossDuringTheWorkEndsItsContextAndPreventsTheCommit(t *testing.T) {
	p := pgxPool(t)
	order, name := newOrder()
	lock := must(connect(t).Lock(t.Context(), name))
	expect(t, p.fenced(t.Context(), lock, func(ctx context.Context, execute executor) error {
		check(execute(entry(order, lock.Token())))
		check(breakLock(name, "--now"))
		receive(t, ctx.Done())
		return nil
	}), lockd.ErrLost)
	expectLedger(t, p.database, order)
}

func TestNestedLockJoinsTheTransactionAndIsKeptUntilItsEnd(t *testing.T) {
	p := pgxPool(t)
	client := connect(t)
	order, name := newOrder()
	stock, stockName := newOrder()
	outer := must(client.Lock(t.Context(), name))
	var inner *lockd.Lock
	nest := func(result error) error {
		return p.fenced(t.Context(), outer, func(ctx context.Context, execute executor) error {
			inner = must(client.Lock(ctx, stockName))
			p.fenced(ctx, inner, func(_ context.Context, execute executor) error {
				check(execute(entry(stock, inner.Token())))
				return result
			})
			expect(t, inner.Unlock(ctx))
			expect(t, failure(client.TryLock(ctx, stockName)), lockd.ErrLocked)
			return execute(entry(order, outer.Token()))
		})
	}
	expect(t, nest(errWork), errWork) // although the outer work ignores it
	expect(t, nest(nil))
	expectLedger(t, p.database, order, outer)
	expectLedger(t, p.database, stock, inner)

	// The inner lock's context has outlived its transaction, so this call begins a new transaction.
	late := context.WithoutCancel(inner.Context())
	expect(t, p.fenced(late, outer, writing(order, outer)))
	expect(t, failure(client.Lock(t.Context(), stockName)))
}

func TestConnectionThatBreaksAtTheCommitGivesAnUnknownOutcome(t *testing.T) {
	order, name := newOrder()
	lock, config := must(connect(t).Lock(t.Context(), name)), breakingConfig()
	conn := must(pgx.ConnectConfig(t.Context(), config))
	defer conn.Close(t.Context())
	err := lockd.FencedPgx(t.Context(), lock, conn, func(ctx context.Context, tx pgx.Tx) error {
		return failure(tx.Exec(ctx, entry(-order, lock.Token())))
	})
	cause, ok := errors.AsType[*pgconn.PgError](err)
	equal(t, ok && cause.Code == "FN002", true)

	db := openConnector(t, lockd.NewConnector(stdlib.GetConnector(*config)))
	for _, err := range []error{
		lockd.FencedPgx(t.Context(), lock, conn, func(context.Context, pgx.Tx) error { return nil }),
		transact(lock.Lend(t.Context()), db, nil, func(tx *sql.Tx) error {
			return failure(tx.Exec("SELECT 1"))
		}),
	} {
		expect(t, err, lockd.ErrCommitUnknown)
		equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	}
	lock.SimulateLoss()
	equal(t, lockd.OutcomeOf(lock.Err()), lockd.Unknown)
}

func breakingConfig() *pgx.ConnConfig {
	config := must(pgx.ParseConfig(fmt.Sprintf(postgres().dsn, postgres().gateway)))
	config.DialFunc = func(ctx context.Context, kind, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, kind, address)
		return breakingAtCommit{conn}, err
	}
	return config
}

// breakingAtCommit is a connection that sends a commit, and breaks before the answer.
type breakingAtCommit struct{ net.Conn }

func (c breakingAtCommit) Write(data []byte) (int, error) {
	if bytes.HasSuffix(data, []byte("commit\x00")) {
		defer c.Close()
	}
	return c.Conn.Write(data)
}

func TestPausedHolderIsRefusedByTheGatewayAndKnowsItsLoss(t *testing.T) {
	order, name := newOrder()
	d := postgres()
	cmd := role("holder", sharedCell().config("client"), fmt.Sprintf(d.dsn, d.gateway), name,
		entry(order, 0))
	input := must(cmd.StdinPipe())
	holder := start(cmd, syscall.SIGKILL)
	holder.await("holding")
	check(holder.Process.Signal(syscall.SIGSTOP))
	next := must(connect(t).Lock(t.Context(), name))
	expect(t, pgxPool(t).fenced(t.Context(), next, writing(order, next)))

	check(input.Close())
	check(holder.Process.Signal(syscall.SIGCONT))
	holder.await(`(?s)context: context canceled\n.*careless write: .*FN001`)
	expectLedger(t, d, order, next)
}

// playHolder takes a lock, and writes when its input ends, without regard for the lock's state.
func playHolder() {
	ctx := context.Background()
	config := lockd.Config{File: os.Args[1], TTL: 2 * time.Second, Timeout: patience}
	conn := must(pgx.Connect(ctx, os.Args[2]))
	lock := must(must(config.Connect(ctx)).Lock(ctx, os.Args[3]))
	fmt.Println("holding")
	os.Stdin.Read(make([]byte, 1))
	fmt.Println("context:", lock.Context().Err())
	fmt.Println("careless write:", pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, "SELECT set_config('fence.ticket', $1, true)", lock.Ticket())
		if err != nil {
			return err
		}
		return failure(tx.Exec(ctx, os.Args[4]))
	}))
}
