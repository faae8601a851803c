// Finds the leader, and finds it again whenever the connection ends.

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
	var last route
	var silent bool
	backoff := searchBackoff()
	for {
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
			c.log(slog.LevelError, "lockd: the cell refuses this client", "error", err)
			c.step(func(session.Time) { c.failOpening(err) })
			sleep(ctx, refusedDelay)
		}
		if ctx.Err() != nil {
			return
		}
		// The certificate may have been renewed, and the old one may have expired.
		if id, err = id.reload(); err != nil {
			const text = "lockd: cannot reload the identity (client.toml and its certificate), " +
				"so the previous one stays in use"
			c.log(slog.LevelWarn, text, "error", err)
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

// noteFailure records an error for messages. It returns a refusal if the search should stop. A
// search first tries every configured address, because an earlier refusal may no longer apply.
func (c *Client) noteFailure(tried map[string]bool, address string, err error) error {
	if !errors.Is(err, ErrRefused) {
		// The error may wrap one of Config.Dial, whose methods must not run under the mutex.
		err = attemptError{err.Error(), errors.Is(err, errUnreachable)}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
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
	return text.String()
}

// unavailable builds the error for a cell that has not answered in time. The caller holds c.mu.
func (c *Client) unavailable() error {
	if refusal, conclusive := c.refusal(); conclusive {
		return refusal
	}
	if c.link != nil {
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
	return errorf(ErrLost, "its session was not renewed in time, because the process was paused "+
		"or the cell was unreachable")
}

func (c *Client) learnMembers(frame wire.Frame) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if frame.Number >= c.epoch {
		c.epoch, c.members = frame.Number, frame.Addresses[:min(len(frame.Addresses), maxMembers)]
	} else if c.epoch-frame.Number > maxEpochsBehind {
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
