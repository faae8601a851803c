// Package expiry asks the cell to end sessions that the client has lost and no longer uses. A cell
// that recovers renews every session, so their locks would stay held for another TTL. The package
// has no I/O or clock.
package expiry

import (
	"slices"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

const (
	minDelay    = 20 * time.Millisecond
	maxDelay    = time.Second
	maxSessions = 16 // further ones are left to their TTL
)

// A Queue repeats each query until the session has ended, the cell refuses, or the client has been
// connected for a TTL. The zero value is empty.
type Queue struct {
	entries  []*entry
	polledAt session.Time
	wasLive  bool
}

type entry struct {
	session, query uint64
	left, delay    time.Duration
	due            session.Time // Never while the query is in flight
}

// Add queues a session on which nothing relies any more. query is an unused query id.
func (q *Queue) Add(now session.Time, id, query uint64, ttl time.Duration) {
	if q.Advance(now, q.wasLive); len(q.entries) < maxSessions {
		q.entries = append(q.entries, &entry{session: id, query: query, left: ttl, delay: minDelay})
	}
}

// Advance accounts for the time that has passed. isLive says whether a leader answers from now on.
func (q *Queue) Advance(now session.Time, isLive bool) {
	if q.wasLive {
		for _, e := range q.entries {
			e.left -= now - q.polledAt
		}
		q.entries = slices.DeleteFunc(q.entries, func(e *entry) bool { return e.left <= 0 })
	}
	q.polledAt, q.wasLive = now, isLive
}

// Connected reports a new connection, on which all queries are repeated.
func (q *Queue) Connected() {
	for _, e := range q.entries {
		e.due = 0
	}
}

// Drain returns the frames to send, and the time at which the next one is due.
func (q *Queue) Drain(now session.Time) (frames [][]byte, next session.Time) {
	next = session.Never
	for _, e := range q.entries {
		if now >= e.due {
			frames, e.due = append(frames, wire.QueryExpire(e.query, e.session)), session.Never
		}
		next = min(next, e.due)
	}
	return frames, next
}

// Receive handles an Answer, and ignores the answers to other queries.
func (q *Queue) Receive(now session.Time, answer wire.Frame) {
	i := slices.IndexFunc(q.entries, func(e *entry) bool { return e.query == answer.Number })
	if i < 0 {
		return
	}
	if e := q.entries[i]; answer.Retry {
		e.due, e.delay = now+e.delay, min(2*e.delay, maxDelay)
	} else {
		q.entries = slices.Delete(q.entries, i, i+1)
	}
}

// Clear leaves all queued sessions to their TTL.
func (q *Queue) Clear() {
	q.entries = nil
}
