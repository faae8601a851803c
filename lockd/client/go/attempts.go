// The overlapping attempts to connect that make up one search for the leader.

package lockd

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

const (
	attemptInterval = 250 * time.Millisecond
	greetTimeout    = 6 * time.Second
	redirectTimeout = time.Second // short, since the leader's address may be unreachable from here
	maxPending      = 4           // greetings in flight to one address
	// After this many greetings to an address were dropped, the oldest one is left to its timeout.
	// Otherwise no greeting could take more than a second, as it does on a slow link.
	maxDropsOfOldest = 4
)

// A searcher holds the state that the attempts of one search share.
type searcher struct {
	client  *Client
	id      *identity
	found   chan *link
	refuse  context.CancelCauseFunc // ends the search
	running sync.WaitGroup
	tried   map[string]bool // guarded by Client.mu

	mu      sync.Mutex
	pending map[string][]*context.CancelFunc // by address, the oldest first
	drops   map[string]int
}

// search tries all routes repeatedly, until one leads to the leader or the client is refused.
//
// The configured addresses take turns, so a single one gets an attempt at every interval. It may be
// a load balancer that leads to a frozen node only some of the time, and the addresses that were
// learned from the cell may all be unreachable from here.
func (c *Client) search(ctx context.Context, id *identity, routes []route) (*link, error) {
	s := &searcher{client: c, id: id, found: make(chan *link), tried: map[string]bool{}}
	s.pending, s.drops = map[string][]*context.CancelFunc{}, map[string]int{}
	defer s.running.Wait()
	ctx, s.refuse = context.WithCancelCause(ctx)
	defer s.refuse(nil)
	for i, to := range routes {
		turns := len(routes)
		if slices.Contains(id.nodes, to.address) {
			turns = len(id.nodes)
		}
		first, period := time.Duration(min(i, turns)), time.Duration(turns)
		s.spawn(func() { s.repeat(ctx, to, first*attemptInterval, period*attemptInterval) })
	}
	select {
	case l := <-s.found:
		return l, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

func (s *searcher) spawn(task func()) {
	s.running.Add(1)
	go func() {
		defer s.running.Done()
		task()
	}()
}

// repeat starts an attempt in every period, and sooner if the latest attempt has failed.
func (s *searcher) repeat(ctx context.Context, to route, delay, period time.Duration) {
	backoff := searchBackoff()
	for sleep(ctx, delay) {
		failed, next := make(chan struct{}), time.Now().Add(period)
		s.spawn(func() {
			if s.attempt(ctx, to) != nil {
				close(failed)
			}
		})
		select {
		case <-failed:
		case <-time.After(period):
		case <-ctx.Done():
		}
		delay = min(backoff.Next(), time.Until(next))
	}
}

// attempt tries a route once, and delivers the connection or records the failure.
func (s *searcher) attempt(ctx context.Context, to route) error {
	l, err := s.reach(ctx, to)
	if err == nil {
		select {
		case s.found <- l:
		case <-ctx.Done():
			l.socket.Close()
		}
	} else if ctx.Err() == nil {
		if refusal := s.client.noteFailure(s.tried, to.address, err); refusal != nil {
			s.refuse(refusal)
		}
	}
	return err
}

// reach greets an address, follows its redirect, and falls back to its relay.
func (s *searcher) reach(ctx context.Context, to route) (*link, error) {
	l, err := s.greet(ctx, to, greetTimeout)
	var leader redirect
	switch {
	case err == nil || to.relay:
		return l, err
	case errors.As(err, &leader) && leader != "":
		if l, err := s.greet(ctx, route{address: string(leader)}, redirectTimeout); err == nil {
			return l, nil
		}
	case errors.As(err, &leader) || errors.Is(err, ErrRefused) || errors.Is(err, errUnreachable):
		return nil, err
	}
	// A busy follower closes a connection without an answer, but still relays streams to the leader.
	return s.greet(ctx, route{to.address, true}, greetTimeout)
}

// greet is [Client.greet] within the limit on pending greetings.
func (s *searcher) greet(ctx context.Context, to route, timeout time.Duration) (*link, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s.mu.Lock()
	pending := append(s.pending[to.address], &cancel)
	if len(pending) > maxPending {
		victim := min(s.drops[to.address]/maxDropsOfOldest, 1)
		(*pending[victim])()
		pending = slices.Delete(pending, victim, victim+1)
		s.drops[to.address]++
	}
	s.pending[to.address] = pending
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		isOwn := func(other *context.CancelFunc) bool { return other == &cancel }
		s.pending[to.address] = slices.DeleteFunc(s.pending[to.address], isOwn)
	}()
	return s.client.greet(ctx, s.id, to, timeout)
}
