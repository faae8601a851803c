package lockd

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// A bench is a client without a network, whose clock the test moves by hours.
type bench struct {
	*Client
	cancelledSearches int
}

func newBench(t *testing.T) *bench {
	b := &bench{Client: &Client{locks: map[session.ID]*Lock{}, timer: time.NewTimer(time.Hour)}}
	b.config = Config{TTL: 24 * time.Hour, Timeout: time.Hour}
	b.endSearch = func(error) { b.cancelledSearches++ }
	t.Cleanup(func() { b.timer.Stop() })
	b.connect()
	b.step(func(now session.Time) {
		b.openBy = now + time.Hour
		b.session = session.New(session.Options{Lease: 21 * time.Hour, Interval: 8 * time.Hour})
		b.session.Connected(now)
	})
	b.hear(wire.Frame{Tag: wire.Opened, Session: 7})
	return b
}

func (b *bench) connect() (isAdopted bool) {
	l := &link{patience: time.Hour, owedFrom: session.Never, pingedAt: session.Never}
	b.step(func(now session.Time) { isAdopted = b.adopt(now, l) })
	return isAdopted
}

func (b *bench) hear(frame wire.Frame) {
	b.step(func(now session.Time) { b.receive(now, frame) })
}

func (b *bench) passHours(hours int) {
	for range hours {
		b.clock.elapsed += time.Hour
		b.step(func(session.Time) {})
	}
}

// lostLock returns a lock whose lease has run out during a transaction.
func (b *bench) lostLock(t *testing.T) *Lock {
	lock := newLock(t.Context(), b.Client, &wire.Acquire{Wants: []wire.Want{{Lock: "a"}}})
	b.step(lock.submit)
	b.hear(wire.Frame{Tag: wire.Reply, Session: 7, Number: 1, Grants: []wire.Grant{{Token: 1}}})
	lock.pin()
	b.passHours(22)
	lock.UnlockNoWait()
	if err := lock.Err(); !errors.Is(err, ErrLost) {
		t.Fatal(err)
	}
	return lock
}

var expireFrame = wire.AppendFrame(nil, wire.QueryExpire(2, 7))

func TestErrorTellsASlowLeaderFromNoLeader(t *testing.T) {
	const slow, none = "although the leader is connected", "no answer over TCP"
	for l, want := range map[*link]string{
		{}: slow, {isSuspect: true}: slow, {isSuspect: true, isSilent: true}: none, nil: none,
	} {
		err := (&Client{link: l}).unavailable()
		if !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), want) {
			t.Errorf("with %+v: %v", l, err)
		}
	}
}

func TestErrorsBlameTheTTLOnlyAfterALongRoundTrip(t *testing.T) {
	c := &Client{config: Config{TTL: time.Second, Logger: slog.New(slog.DiscardHandler)}}
	const blame = "600ms, which is too long for a TTL of 1s; set a TTL of at least 5s"
	for _, roundTrip := range []time.Duration{400, 600, 600, 400} {
		c.noteRoundTrip(roundTrip * time.Millisecond)
		for _, err := range []error{c.unavailable(), c.leaseRanOut()} {
			if strings.Contains(err.Error(), blame) != (roundTrip == 600) {
				t.Errorf("after %d ms: %v", roundTrip, err)
			}
		}
	}
}

func TestSilentConnectionCarriesRenewalsAndAnyFrameCancelsTheSearch(t *testing.T) {
	b := newBench(t)
	if b.passHours(9); !b.needsSearch() || !bytes.Contains(b.link.out, wire.KeepAlive(7, 1)) {
		t.Fatalf("%+v", b.link)
	}
	if b.hear(wire.Frame{Tag: wire.Pong}); b.cancelledSearches != 1 || b.connect() {
		t.Fatal("the search continued")
	}
}

func TestPongDoesNotCancelTheSearchWhileARenewalIsOverdue(t *testing.T) {
	b := newBench(t)
	b.passHours(16)
	if b.hear(wire.Frame{Tag: wire.Pong}); !b.needsSearch() || !b.isConnected() {
		t.Fatalf("%+v", b.link)
	}
}

func TestNoAttemptIsRepeatedWhileAHandshakeWaitsForTheCPU(t *testing.T) {
	var dials atomic.Int32
	c := &Client{nodes: []string{"node:1"}, failures: map[string]error{}}
	c.resolver.custom = func(context.Context, string, string) (net.Conn, error) {
		dials.Add(1)
		return nil, net.ErrClosed
	}
	c.computing.Store(1)
	ctx, cancel := context.WithTimeout(t.Context(), attemptInterval)
	defer cancel()
	if c.newSearcher(&identity{nodes: c.nodes}, route{}).search(ctx); dials.Load() > 1 {
		t.Fatal(dials.Load(), "dials")
	}
}

func TestOpenTransactionDelaysTheEndOfALostSession(t *testing.T) {
	b := newBench(t)
	lock := b.lostLock(t)
	if bytes.Contains(b.link.out, expireFrame) {
		t.Fatal("sent too early")
	}
	if lock.unpin(RolledBack); !bytes.Contains(b.link.out, expireFrame) {
		t.Fatal("not sent")
	}
}

func TestLostSessionIsEndedBeforeTheNextOpenExceptInARestoredCell(t *testing.T) {
	for epoch, want := range map[uint64]bool{1: true, 100: false} {
		b := newBench(t)
		lock := b.lostLock(t)
		b.link = nil
		lock.unpin(RolledBack)
		b.step(b.ensureSession)
		b.learnMembers(wire.Frame{Number: epoch})
		if b.connect(); bytes.HasPrefix(b.link.out, expireFrame) != want {
			t.Errorf("epoch %d: sent %x", epoch, b.link.out)
		}
	}
}

func TestOutageIsDueForAWarningOnlyAfterTheTimeout(t *testing.T) {
	b := newBench(t)
	b.config.Logger, b.config.Timeout = slog.New(slog.DiscardHandler), 2*time.Hour
	for range 2 {
		b.failures = map[string]error{"node:1": errUnreachable}
		b.step(func(session.Time) { b.noteDisconnected("test"); b.link = nil })
		if b.passHours(1); b.warnAt == session.Never {
			t.Fatal("warned of a short outage")
		}
		if b.passHours(1); b.warnAt != session.Never {
			t.Fatal("the warning is still due")
		}
		b.connect()
	}
}
