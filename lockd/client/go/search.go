// Finds the leader, and finds it again whenever the connection ends or becomes suspect.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
	minSearchDelay  = 20 * time.Millisecond
	maxSearchDelay  = 250 * time.Millisecond
	refusedDelay    = time.Second // before certificates that were refused are tried again
	maxMembers      = 16
	maxEpochsBehind = 16
)

// run keeps the client connected until ctx ends.
func (c *Client) run(ctx context.Context, id *identity) {
	defer close(c.stopped)
	var serving sync.WaitGroup
	defer serving.Wait()
	var last route
	var adoptedAt time.Time
	backoff := searchBackoff()
	for {
		if l := c.reconnect(ctx, id, last); l != nil {
			last, adoptedAt = l.route, time.Now()
			serving.Go(func() { c.serve(ctx, l) })
		}
		// Do not dial in a tight loop if a node greets and then drops every connection.
		if c.awaitSearch(ctx); time.Since(adoptedAt) > maxSearchDelay {
			backoff = searchBackoff()
		} else {
			sleep(ctx, backoff.Next())
		}
		if ctx.Err() != nil {
			return
		}
		// The certificate may have been renewed, and the old one may have expired.
		var err error
		if id, err = id.reload(); err != nil {
			const text = "lockd: cannot reload the identity (client.toml and its certificate), " +
				"so the previous one stays in use"
			c.log(slog.LevelWarn, text, "error", err)
		}
	}
}

// awaitSearch returns when the client needs another connection, or when ctx ends.
func (c *Client) awaitSearch(ctx context.Context) {
	for isDue := false; ; {
		if c.step(func(session.Time) { isDue = c.needsSearch() }); isDue {
			return
		}
		select {
		case <-c.searchDue:
		case <-ctx.Done():
			return
		}
	}
}

// reconnect runs one search, and returns the connection that the client has adopted, if any.
func (c *Client) reconnect(ctx context.Context, id *identity, last route) *link {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var s *searcher
	c.step(func(session.Time) {
		if c.endSearch, c.nodes = cancel, id.nodes; c.needsSearch() {
			// All lookups start together, so that the waits for them do not add up.
			c.resolver.track(slices.Concat(c.nodes, c.members), true)
			s = c.newSearcher(id, last)
		}
	})
	if s == nil {
		return nil
	}
	l, err := s.search(ctx)
	if err == nil {
		isAdopted := false
		if c.step(func(now session.Time) { isAdopted = c.adopt(now, l) }); isAdopted {
			return l
		}
		l.socket.Close()
	} else if errors.Is(err, ErrRefused) {
		c.log(slog.LevelError, "lockd: the cell refuses this client", "error", err)
		c.step(func(session.Time) { c.failOpening(err) })
		sleep(ctx, refusedDelay)
	}
	return nil
}

// routes returns the known addresses, the last route first. The caller holds c.mu.
func (c *Client) routes(last route) (routes []route) {
	seen := map[string]bool{last.address: true}
	for _, address := range slices.Concat(c.nodes, c.members) {
		if !seen[address] {
			seen[address], routes = true, append(routes, route{address: address})
		}
	}
	if last.address == "" {
		return routes
	}
	return slices.Insert(routes, 0, last)
}

// noteFailure records an error for messages. It returns a refusal if the search should stop. A
// search first tries every configured address, because an earlier refusal may no longer apply.
func (c *Client) noteFailure(tried map[string]bool, address string, err error) error {
	if !errors.Is(err, ErrRefused) {
		// The error may wrap one of Config.Dial, whose methods must not run under the mutex.
		err = attemptError{err.Error(), errors.Is(err, errUnreachable)}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.needsSearch() {
		return nil
	}
	c.failures[address], tried[address] = err, true
	refusal, conclusive := c.refusal()
	if !conclusive || slices.ContainsFunc(c.nodes, func(node string) bool { return !tried[node] }) {
		return nil
	}
	return refusal
}

// An attemptError is a copy of the error of an attempt to connect.
type attemptError struct {
	text        string
	unreachable bool
}

func (e attemptError) Error() string        { return e.text }
func (e attemptError) Is(target error) bool { return e.unreachable && target == errUnreachable }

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
	for _, node := range c.nodes {
		// An attempt that still waits for its lookup has recorded no failure.
		if obstacle := c.resolver.obstacle(node); obstacle != "" && c.failures[node] == nil {
			fmt.Fprintf(&text, "; %s: %s", node, obstacle)
		}
	}
	return text.String()
}

// unavailable builds the error for a cell that has not answered in time. The caller holds c.mu.
func (c *Client) unavailable() error {
	if refusal, conclusive := c.refusal(); conclusive {
		return refusal
	}
	if c.shortTTL != "" {
		return errorf(ErrUnavailable, "%s%s", c.shortTTL, c.describeFailures())
	}
	if c.isConnected() {
		const text = "no answer within %v, although the leader is connected; the cell may be slow"
		return errorf(ErrUnavailable, text, c.config.Timeout)
	}
	const text = "no answer over TCP within %v; `lockd status` shows the state of the nodes%s"
	return errorf(ErrUnavailable, text, c.config.Timeout, c.describeFailures())
}

// leaseRanOut builds the error for the locks of a session that was not renewed. The caller holds
// c.mu.
func (c *Client) leaseRanOut() error {
	if refusal, _ := c.refusal(); refusal != nil {
		return errorf(ErrLost, "its session could not be renewed: %w", refusal)
	}
	if c.shortTTL != "" {
		return errorf(ErrLost, "its session could not be renewed: %s%s", c.shortTTL, c.describeFailures())
	}
	return errorf(ErrLost, "its session was not renewed in time, because the process was paused "+
		"or the cell was unreachable%s", c.describeFailures())
}

func (c *Client) learnMembers(frame wire.Frame) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if wasRestored(c.epoch, frame.Number) {
		c.expiries.Clear()
	}
	if frame.Number >= c.epoch {
		c.epoch, c.members = frame.Number, frame.Addresses[:min(len(frame.Addresses), maxMembers)]
		c.resolver.track(slices.Concat(c.nodes, c.members), false)
	} else if wasRestored(frame.Number, c.epoch) {
		return errors.New("the node belongs to a cell that was lost and restored elsewhere: " +
			"stop it, and remove it from `nodes`")
	}
	return nil
}

func searchBackoff() session.Backoff {
	return newBackoff(minSearchDelay, maxSearchDelay)
}

func newBackoff(first, limit time.Duration) session.Backoff {
	return session.Backoff{Min: first, Max: limit, Random: *rand.NewPCG(rand.Uint64(), 0)}
}

// sleep waits, and reports whether ctx is still active.
func sleep(ctx context.Context, delay time.Duration) bool {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
