// Finds the leader, and finds it again whenever the connection ends.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

const (
	headStart       = 250 * time.Millisecond // of each address over the next
	greetTimeout    = 6 * time.Second
	redirectTimeout = time.Second // short, since the leader's address may be unreachable from here
	minSearchDelay  = 20 * time.Millisecond
	maxSearchDelay  = 250 * time.Millisecond
	refusedDelay    = time.Second // before certificates that were refused are tried again
	maxMembers      = 16
	maxEpochsBehind = 16
)

// run keeps the client connected until ctx ends.
func (c *Client) run(ctx context.Context, id *identity) {
	defer close(c.stopped)
	var last route
	var silent bool
	backoff := searchBackoff()
	for ctx.Err() == nil {
		l, err := c.search(ctx, id, c.routes(id, last, silent))
		if err == nil {
			begun := time.Now()
			last, silent = l.route, c.serve(ctx, l)
			// Do not dial in a tight loop if a node greets and then drops every connection.
			if time.Since(begun) > maxSearchDelay {
				backoff = searchBackoff()
			} else {
				sleep(ctx, backoff.Next())
			}
		} else if errors.Is(err, ErrRefused) {
			c.step(func(session.Time) { c.failOpening(err) })
			sleep(ctx, refusedDelay)
			// Load the client's identity again, because its certificates may have been renewed.
			if fresh, err := loadIdentity(c.config.File); err == nil && fresh.cell == id.cell {
				id = fresh
			}
		}
	}
}

// routes returns the known addresses. The last route comes first, unless its node fell silent.
func (c *Client) routes(id *identity, last route, silent bool) (routes []route) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes = id.nodes
	seen := map[string]bool{last.address: true}
	for _, address := range slices.Concat(id.nodes, c.members) {
		if !seen[address] {
			seen[address], routes = true, append(routes, route{address: address})
		}
	}
	switch {
	case last.address == "":
		return routes
	case silent:
		return append(routes, last)
	}
	return slices.Insert(routes, 0, last)
}

// search tries all routes repeatedly, until one leads to the leader or the client is refused.
func (c *Client) search(ctx context.Context, id *identity, routes []route) (*link, error) {
	var loops sync.WaitGroup
	defer loops.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	found := make(chan *link)
	tried := map[string]bool{} // guarded by c.mu
	for i, to := range routes {
		loops.Add(1)
		go func() {
			defer loops.Done()
			backoff := searchBackoff()
			for delay := time.Duration(i) * headStart; sleep(ctx, delay); delay = backoff.Next() {
				l, err := c.reach(ctx, id, to)
				if err == nil {
					select {
					case found <- l:
					case <-ctx.Done():
						l.socket.Close()
					}
					return
				}
				if ctx.Err() != nil {
					return
				}
				if refusal := c.noteFailure(tried, to.address, err); refusal != nil {
					cancel(refusal)
				}
			}
		}()
	}
	select {
	case l := <-found:
		return l, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// reach greets an address, follows its redirect, and falls back to its relay.
func (c *Client) reach(ctx context.Context, id *identity, to route) (*link, error) {
	l, err := c.greet(ctx, id, to, greetTimeout)
	var leader redirect
	switch {
	case err == nil || to.relay:
		return l, err
	case errors.As(err, &leader) && leader != "":
		if l, err := c.greet(ctx, id, route{address: string(leader)}, redirectTimeout); err == nil {
			return l, nil
		}
	case errors.As(err, &leader) || errors.Is(err, ErrRefused) || errors.Is(err, errUnreachable):
		return nil, err
	}
	// A busy follower closes a connection without an answer, but still relays streams to the leader.
	return c.greet(ctx, id, route{to.address, true}, greetTimeout)
}

// noteFailure records an error for messages. It returns a refusal if the search should stop. A
// search first tries every configured address, because an earlier refusal may no longer apply.
func (c *Client) noteFailure(tried map[string]bool, address string, err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failures[address], tried[address] = err, true
	refusal, conclusive := c.refusal()
	if !conclusive || slices.ContainsFunc(c.nodes, func(node string) bool { return !tried[node] }) {
		return nil
	}
	return refusal
}

// refusal returns the error of a configured address that refuses this client, or nil. A refusal is
// conclusive if each other configured address refuses too or is unreachable. The caller holds c.mu.
func (c *Client) refusal() (refusal error, conclusive bool) {
	conclusive = true
	for _, node := range c.nodes {
		if err := c.failures[node]; errors.Is(err, ErrRefused) {
			refusal = fmt.Errorf("%w (at %s)", err, node)
		} else if !errors.Is(err, errUnreachable) {
			conclusive = false
		}
	}
	return refusal, conclusive && refusal != nil
}

// describeFailures lists the last error of each address. The caller holds c.mu.
func (c *Client) describeFailures() string {
	var text strings.Builder
	for _, address := range slices.Sorted(maps.Keys(c.failures)) {
		fmt.Fprintf(&text, "; %s: %v", address, c.failures[address])
	}
	return text.String()
}

// unavailable builds the error for a cell that has not answered in time. The caller holds c.mu.
func (c *Client) unavailable() error {
	if refusal, conclusive := c.refusal(); conclusive {
		return refusal
	}
	return errorf(ErrUnavailable, "no answer within %v%s", c.config.Timeout, c.describeFailures())
}

// leaseRanOut builds the error for the locks of a session that was not renewed. The caller holds
// c.mu.
func (c *Client) leaseRanOut() error {
	if refusal, _ := c.refusal(); refusal != nil {
		return errorf(ErrLost, "its session could not be renewed: %w", refusal)
	}
	return errorf(ErrLost, "its session was not renewed in time")
}

func (c *Client) learnMembers(frame wire.Frame) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if frame.Number >= c.epoch {
		c.epoch, c.members = frame.Number, frame.Addresses[:min(len(frame.Addresses), maxMembers)]
	} else if c.epoch-frame.Number > maxEpochsBehind {
		return errors.New("the node belongs to a cell that was lost and restored elsewhere")
	}
	return nil
}

func searchBackoff() session.Backoff {
	random := *rand.NewPCG(rand.Uint64(), 0)
	return session.Backoff{Min: minSearchDelay, Max: maxSearchDelay, Random: random}
}

// sleep waits, and reports whether ctx is still active.
func sleep(ctx context.Context, delay time.Duration) bool {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
