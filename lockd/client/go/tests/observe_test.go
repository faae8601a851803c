// Logs, the connection's state, and application code that the client calls.

package tests

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

// A handler passes each record to a function.
type handler func(slog.Record)

func (handler) Enabled(context.Context, slog.Level) bool { return true }
func (h handler) WithAttrs([]slog.Attr) slog.Handler     { return h }
func (h handler) WithGroup(string) slog.Handler          { return h }

func (h handler) Handle(_ context.Context, record slog.Record) error {
	h(record)
	return nil
}

func TestTicketsAreNeverPrintedOrLogged(t *testing.T) {
	lock := must(connect(t).LockAll(t.Context(), []string{"print/a", "print/b"}))
	single := must(connect(t).Lock(t.Context(), "print/c"))
	type job struct{ lock *lockd.Lock }
	var output strings.Builder
	for _, value := range []any{
		lock, single, lock.Grants(), &lock.Grants()[0], lock.Context(), job{lock},
	} {
		for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%d"} {
			fmt.Fprintf(&output, verb, value)
		}
		slog.New(slog.NewTextHandler(&output, nil)).Info("locked", "lock", value)
		slog.New(slog.NewJSONHandler(&output, nil)).Info("locked", "lock", value)
	}
	equal(t, strings.HasPrefix(lock.Grants()[1].Ticket, "lk1."), true)
	equal(t, strings.Contains(output.String(), "lk1."), false)
	equal(t, fmt.Sprint(single), fmt.Sprintf("print/c (token %d)", single.Token()))
}

func TestLeaderThatUnlocksWithItsEndedContextStepsDown(t *testing.T) {
	client := connect(t)
	for range 5 {
		ctx, stop := context.WithCancel(t.Context())
		expect(t, receive(t, background(func() error {
			return client.RunAsLeader(ctx, t.Name(), nil, func(ctx context.Context, _ *lockd.Lock) error {
				piece := must(client.Lock(ctx, t.Name()+"/piece"))
				defer piece.Unlock(ctx)
				stop()
				expect(t, failure(client.Lock(ctx, t.Name()+"/other")), context.Canceled)
				return ctx.Err()
			})
		})), context.Canceled)
	}
}

// A closingConn calls a function before it closes.
type closingConn struct {
	net.Conn
	before func()
}

func (c closingConn) Close() error {
	c.before()
	return c.Conn.Close()
}

func TestLoggerAndConnectionMayCallTheClient(t *testing.T) {
	var client atomic.Pointer[lockd.Client]
	reenter := func() {
		if client := client.Load(); client != nil {
			client.State()
		}
	}
	n, messages := new(network), make(chan string, 100)
	client.Store(sharedCell().connect(t, lockd.Config{
		Logger: slog.New(handler(func(record slog.Record) {
			reenter()
			messages <- record.Message
		})),
		Dial: func(ctx context.Context, kind, address string) (net.Conn, error) {
			conn, err := n.dial(ctx, kind, address)
			return closingConn{conn, reenter}, err
		},
	}))
	await := func(message string) {
		for receive(t, messages) != message {
		}
	}
	await("lockd: connected")
	lock := must(client.Load().Lock(t.Context(), t.Name()))
	n.cut()
	await("lockd: disconnected")
	n.mend()
	lock.SimulateLoss()
	await("lockd: lost a lock")
	expect(t, lock.Unlock(t.Context()), lockd.ErrLost)
}

func TestStateFollowsTheConnection(t *testing.T) {
	client, network := connectThrough(t, lockd.Config{})
	isConnected := func() bool { state := client.State(); return state.Connected && state.Err == nil }
	eventually(t, "the client is connected", isConnected)
	cut := time.Now()
	network.cut()
	eventually(t, "the state names the cause", func() bool {
		return strings.Contains(fmt.Sprint(client.State().Err), "the test has cut the network")
	})
	state := client.State()
	expect(t, state.Err, lockd.ErrUnavailable)
	equal(t, state.Connected || state.Since.Before(cut), false)
	network.mend()
	eventually(t, "the client is connected again", isConnected)
	client.Close()
	expect(t, client.State().Err, lockd.ErrClosed)
}

func TestLeaderBacksOffAndReportsRepeatedFailures(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var last time.Duration
	var cause error
	client := sharedCell().connect(t, lockd.Config{Logger: slog.New(handler(func(r slog.Record) {
		if r.Level < slog.LevelError {
			return
		}
		for attribute := range r.Attrs {
			switch value := attribute.Value.Any().(type) {
			case time.Duration:
				last = value
			case error:
				cause = value
			}
		}
		stop()
	}))})
	terms := 0
	err := client.RunAsLeader(ctx, t.Name(), nil, func(_ context.Context, term *lockd.Lock) error {
		if terms++; terms > 20 {
			return errors.New("no report")
		}
		term.SimulateLoss()
		return term.Err()
	})
	expect(t, err, context.Canceled)
	contains(t, err, "SimulateLoss")
	expect(t, cause, lockd.ErrLost)
	equal(t, terms, 3)
	equal(t, last >= 200*time.Millisecond, true)
}
