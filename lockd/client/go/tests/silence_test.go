// Connections that fall silent, and sessions that are lost that way.

package tests

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

// A stallingConn delays the bytes that arrive while its mutex is locked.
type stallingConn struct {
	net.Conn
	stall *sync.RWMutex
}

func (c stallingConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	c.stall.RLock()
	defer c.stall.RUnlock()
	return n, err
}

func TestSilentConnectionResumesWithoutAHandshake(t *testing.T) {
	c := startNamedCell(t)
	var stall sync.RWMutex
	var refuses, hasSearched atomic.Bool
	dial := func(_ context.Context, kind, _ string) (net.Conn, error) {
		if refuses.Load() {
			hasSearched.Store(true)
			return nil, errors.New("the test allows no other connection")
		}
		conn, err := net.Dial(kind, c.hidden)
		return stallingConn{conn, &stall}, err
	}
	client := c.connect(t, lockd.Config{Dial: dial})
	refuses.Store(true)
	stall.Lock()
	resume := sync.OnceFunc(stall.Unlock)
	defer resume()
	granted := background(func() error { return failure(client.TryLock(t.Context(), "a")) })
	eventually(t, "the client searches", hasSearched.Load)
	expect(t, client.State().Err, lockd.ErrUnavailable)
	resume()
	expect(t, receive(t, granted))
}

func TestHolderThatIsCutOffFromTheLeaderAndThenItsRelayKeepsItsLock(t *testing.T) {
	var cut sync.Map
	dial := func(ctx context.Context, kind, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, kind, address)
		return lossyConn{conn, func() bool { _, isCut := cut.Load(address); return isCut }}, err
	}
	client := sharedCell().connect(t, lockd.Config{Dial: dial})
	lock := must(client.Lock(t.Context(), t.Name()))
	for range 2 {
		var state lockd.State
		eventually(t, "it is connected", func() bool { state = client.State(); return state.Connected })
		cut.Store(state.Address, true)
		expect(t, failure(client.Leader(t.Context(), t.Name())))
	}
	expect(t, lock.Unlock(t.Context()))
}

func TestLostSessionEndsAtTheCellAfterItsLastUnlock(t *testing.T) {
	// The cell hears the renewals, so its TTL outlasts the client's lease. A round in which the
	// session may have expired by itself proves nothing, and is repeated with a longer TTL.
	c := startNamedCell(t)
	for ttl := 2 * time.Second; ttl < patience; ttl *= 2 {
		var stall sync.RWMutex
		dial := func(_ context.Context, kind, _ string) (net.Conn, error) {
			conn, err := net.Dial(kind, c.hidden)
			return stallingConn{conn, &stall}, err
		}
		client, name := c.connect(t, lockd.Config{Dial: dial, TTL: ttl}), ttl.String()
		first, last := must(client.Lock(t.Context(), name)), must(client.Lock(t.Context(), name+"/2"))
		stall.Lock()
		receive(t, last.Context().Done())
		stall.Unlock()
		expect(t, first.Unlock(t.Context()), lockd.ErrLost)
		before := failure(client.TryLock(t.Context(), name))
		expect(t, last.Unlock(t.Context()), lockd.ErrLost)
		if errors.Is(before, lockd.ErrLocked) && failure(client.TryLock(t.Context(), name)) == nil {
			return
		}
	}
	t.Fatal("the session never ended between the two attempts")
}
