// Overlapping attempts to connect, and the identity that each reconnect uses.

package tests

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

// balancer is the only address of a client. It is never dialled: Config.Dial plays its part.
const balancer = "127.0.0.1:1"

// connectToBalancer connects a client whose attempts pass through gate, which gets the contexts of
// all attempts so far, the current one last. If it returns true, the attempt reaches the leader.
func connectToBalancer(t *testing.T, gate func(attempts func() []context.Context, own int) bool) {
	c := sharedCell()
	_, leader := c.find(t, "leader")
	var mu sync.Mutex
	var attempts []context.Context
	soFar := func() []context.Context {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(attempts)
	}
	c.connect(t, lockd.Config{
		File: c.edited("nodes", fmt.Sprintf("[%q]", balancer)),
		Dial: func(ctx context.Context, kind, address string) (net.Conn, error) {
			if address == balancer {
				mu.Lock()
				own := len(attempts)
				attempts = append(attempts, ctx)
				mu.Unlock()
				if address = leader; !gate(soFar, own) {
					<-ctx.Done()
				}
			}
			return new(net.Dialer).DialContext(ctx, kind, address)
		},
	})
}

func TestAttemptsToOneAddressOverlapUpToALimit(t *testing.T) {
	var once sync.Once
	connectToBalancer(t, func(attempts func() []context.Context, own int) bool {
		if own < 4 {
			return false // a frozen node
		}
		once.Do(func() {
			// The oldest was dropped before its timeout, and the others were not abandoned.
			if earlier := attempts(); earlier[0].Err() != context.Canceled || earlier[3].Err() != nil {
				t.Errorf("the first attempt has %v, the fourth %v", earlier[0].Err(), earlier[3].Err())
			}
		})
		return true
	})
}

func TestSlowLinkConnectsAlthoughAttemptsAreDropped(t *testing.T) {
	connectToBalancer(t, func(attempts func() []context.Context, own int) bool {
		// Each connection takes as long as six intervals between attempts.
		for ctx := attempts()[own]; len(attempts()) <= own+6; {
			select {
			case <-ctx.Done():
				return false
			case <-time.After(10 * time.Millisecond):
			}
		}
		return true
	})
}

func TestReconnectUsesARenewedCertificateAndSurvivesAnIncompleteRenewal(t *testing.T) {
	c, n, ctx := ownCell(t), new(network), t.Context()
	certificate, key := c.directory+"/client/cert.pem", c.directory+"/client/key.pem"
	var refusals atomic.Int32
	renew := func(flags ...string) {
		run(command("lockd", append([]string{"cert", "renew", c.directory, certificate}, flags...)...))
	}
	client := c.connect(t, lockd.Config{Dial: n.dial, Logger: slog.New(handler(func(r slog.Record) {
		if r.Level == slog.LevelError {
			refusals.Add(1)
		}
	}))})
	lock := must(client.Lock(ctx, "a"))
	reconnect := func() {
		before := time.Now()
		n.cut()
		n.mend()
		eventually(t, "the client has reconnected", func() bool {
			state := client.State()
			return state.Connected && state.Since.After(before)
		})
	}

	own := must(os.ReadFile(key))
	check(os.WriteFile(key, must(os.ReadFile(c.directory+"/operator/key.pem")), 0o600))
	reconnect()
	check(os.Remove(key))
	reconnect()
	check(os.WriteFile(key, own, 0o600))

	// The refusal of a certificate that has expired shows that the client has read the file.
	renew("--valid-for", "1s")
	eventually(t, "the certificate is refused", func() bool {
		if client.State().Connected {
			n.cut()
			n.mend()
		}
		return errors.Is(client.State().Err, lockd.ErrRefused) && refusals.Load() > 0
	})
	renew()
	expect(t, lock.Unlock(ctx))
}
