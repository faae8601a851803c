// The overlapping attempts to connect that make up one search for the leader.

package lockd

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"lockd.invalid/lockd/internal/silence"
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

// errHeldBack ends an attempt that was not made, because an earlier one is pending.
var errHeldBack = errors.New("an earlier attempt is pending")

// A searcher holds the state that the attempts of one search share.
type searcher struct {
	client  *Client
	id      *identity
	routes  []route
	last    route
	suspect *link // the connection that was still open when the search began, if any
	begun   time.Time
	found   chan *link
	refuse  context.CancelCauseFunc // ends the search
	running sync.WaitGroup
	tried   map[string]bool // guarded by Client.mu

	mu      sync.Mutex
	pending map[string][]*context.CancelFunc // by address, the oldest first
	drops   map[string]int
	gate    silence.Gate // applies while suspect is open
}

// newSearcher prepares a search. The caller holds c.mu.
func (c *Client) newSearcher(id *identity, last route) *searcher {
	s := &searcher{client: c, id: id, found: make(chan *link), tried: map[string]bool{}}
	s.pending, s.drops = map[string][]*context.CancelFunc{}, map[string]int{}
	s.routes, s.last, s.suspect, s.begun = c.routes(last), last, c.link, time.Now()
	if l := c.link; l != nil {
		s.gate = silence.Gate{
			Address: l.address, Relayed: l.relay, Leader: l.leader,
			Configured: c.nodes, Members: c.members,
		}
	}
	return s
}

// search tries all routes repeatedly, until one leads to the leader or the client is refused.
//
// The configured addresses take turns, so a single one gets an attempt at every interval. It may be
// a load balancer that leads to a frozen node only some of the time, and the addresses that were
// learned from the cell may all be unreachable from here.
func (s *searcher) search(ctx context.Context) (*link, error) {
	defer s.running.Wait()
	ctx, s.refuse = context.WithCancelCause(ctx)
	defer s.refuse(nil)
	for i, to := range s.routes {
		turns := len(s.routes)
		if slices.Contains(s.id.nodes, to.address) {
			turns = len(s.id.nodes)
		}
		first, period := time.Duration(min(i, turns)), time.Duration(turns)
		if s.suspect != nil {
			first = 0 // the gate delays the attempts to the leader
		}
		s.running.Go(func() { s.repeat(ctx, to, first*attemptInterval, period*attemptInterval) })
	}
	select {
	case l := <-s.found:
		return l, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// repeat starts an attempt in every period, and sooner if the latest attempt has failed.
func (s *searcher) repeat(ctx context.Context, to route, delay, period time.Duration) {
	backoff := searchBackoff()
	for isRepeat := false; sleep(ctx, delay); isRepeat = true {
		// If this process is short of CPU time, further handshakes would make all of them time out.
		if isRepeat && s.client.computing.Load() > 0 {
			delay = minSearchDelay
			continue
		}
		failed, next := make(chan struct{}), time.Now().Add(period)
		s.running.Go(func() {
			if l, err := s.reach(ctx, to); !s.report(ctx, to, l, err) {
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

// report delivers a connection or records the failure, and returns whether there was a connection.
func (s *searcher) report(ctx context.Context, to route, l *link, err error) bool {
	if err == nil {
		select {
		case s.found <- l:
		case <-ctx.Done():
			l.socket.Close()
		}
	} else if ctx.Err() == nil && err != errHeldBack {
		if refusal := s.client.noteFailure(s.tried, to.address, err); refusal != nil {
			s.refuse(refusal)
		}
	}
	return err == nil
}

// reach greets an address, follows its redirect, and falls back to its relay.
func (s *searcher) reach(ctx context.Context, to route) (*link, error) {
	if s.isGated() {
		to.relay = false // first ask where the relay would lead
	}
	l, err := s.greetInTurn(ctx, to)
	relay := route{to.address, true}
	leader, isRedirect := errors.AsType[redirect](err)
	switch {
	case err == nil || err == errHeldBack || to.relay:
		return l, err
	case isRedirect && leader == "", errors.Is(err, ErrRefused), errors.Is(err, errUnreachable):
		return nil, err
	case !isRedirect:
		// A busy follower closes a connection without an answer, but still relays streams.
		return s.greetInTurn(ctx, relay)
	case s.isGated() && s.gate.IsLeader(string(leader)):
		// The follower is asked again meanwhile, since it may be about to elect another leader.
		s.running.Go(func() {
			l, err := s.greetInTurn(ctx, relay)
			s.report(ctx, relay, l, err)
		})
		return nil, err
	}
	if timeout := directTimeout(s.last, to.address); timeout > 0 {
		if l, err := s.greet(ctx, route{address: string(leader)}, timeout, func() {}); err == nil {
			return l, nil
		}
	}
	return s.greet(ctx, relay, greetTimeout, func() {})
}

// directTimeout returns how long to try the leader that a follower names, before its relay. A
// client that has just needed a relay will probably need one again.
func directTimeout(last route, follower string) time.Duration {
	switch {
	case !last.relay:
		return redirectTimeout
	case last.address != follower:
		return silence.HeadStart
	}
	return 0
}

func (s *searcher) isGated() bool {
	return s.suspect != nil && !isClosed(s.suspect.done)
}

// greetInTurn is [searcher.greet], if and when the gate admits it.
func (s *searcher) greetInTurn(ctx context.Context, to route) (*link, error) {
	if !s.isGated() {
		return s.greet(ctx, to, greetTimeout, func() {})
	}
	var attempt *silence.Attempt
	s.locked(func() { attempt = s.gate.Admit(time.Since(s.begun), to.address, to.relay) })
	if attempt == nil {
		return nil, errHeldBack
	}
	defer s.locked(func() { s.gate.Finish(attempt) })
	if !sleep(ctx, attempt.Start-time.Since(s.begun)) {
		return nil, errHeldBack
	}
	return s.greet(ctx, to, greetTimeout, func() { s.locked(func() { attempt.Connected = true }) })
}

func (s *searcher) locked(task func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	task()
}

// greet is [Client.greet] within the limit on pending greetings.
func (s *searcher) greet(
	ctx context.Context, to route, timeout time.Duration, connected func(),
) (*link, error) {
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
	defer s.locked(func() {
		isOwn := func(other *context.CancelFunc) bool { return other == &cancel }
		s.pending[to.address] = slices.DeleteFunc(s.pending[to.address], isOwn)
	})
	return s.client.greet(ctx, s.id, to, timeout, connected)
}
