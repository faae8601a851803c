// Package session is the state machine of one session. It has no I/O, clock or goroutine: the
// caller passes the time with each input, and then collects the outputs with [Session.Drain].
//
// It follows lockd/session, whose transcripts it must reproduce.
package session

import (
	"math"
	"math/rand/v2"
	"time"

	"lockd.invalid/lockd/internal/wire"
)

// Time is a reading of the caller's clock, which must never go back.
type Time = time.Duration

// Never is later than any reading of a clock.
const Never Time = math.MaxInt64

const (
	minRetryDelay = 5 * time.Millisecond
	maxRetryDelay = 500 * time.Millisecond
)

// ID names an acquisition. The caller chooses it, and does not use 0.
type ID uint64

// Options describe a session.
type Options struct {
	Nonce       wire.Nonce
	TTL         time.Duration
	Lease       time.Duration // how long the client relies on a renewal
	Interval    time.Duration // between renewals
	Description string
	Labels      map[string]string
	Seed        uint64 // for the jitter of retries
}

// Kind is the type of an Event.
type Kind int

// The kinds of Event. The last four end the session, with all its locks and pending calls.
const (
	Usable   Kind = iota // the session is open and its lease runs
	Granted              // Frame has the grants
	Denied               // Frame has the outcome or the refusal
	Released             // the cell has confirmed a release
	NotHeld              // the cell had taken the lock before its release
	Broken               // an operator is breaking the lock; Frame has the reason

	LeaseRanOut
	EndedByCell
	Closed
	NotOpened // Frame has the refusal
)

// An Event is an output for the user.
type Event struct {
	Kind  Kind
	ID    ID
	Frame wire.Frame
}

type phase int

const (
	opening  phase = iota
	unproven       // opened later than the lease allows, so it waits for a renewal
	usable
	ended
)

// A Session is not safe for concurrent use.
type Session struct {
	options     Options
	phase       phase
	id          uint64
	connectedAt Time // Never while disconnected
	firstOpen   Time // Never until an Open was sent
	lastOpen    Time // Never unless an Open is in flight on this connection
	openDue     Time
	renewal     renewal
	backoff     Backoff

	unsent             []*request
	sent               map[uint64]*request // unanswered or queued, by sequence number
	retries            map[uint64]Time     // refused for the moment, by sequence number
	acquisitions       map[ID]*request     // pending or held
	held               map[uint64]*request // by sequence number
	last, acknowledged uint64

	frames [][]byte
	events []Event
}

// New returns a session that opens as soon as it is connected.
func New(options Options) *Session {
	random := *rand.NewPCG(options.Seed, 0)
	return &Session{
		options:      options,
		connectedAt:  Never,
		firstOpen:    Never,
		lastOpen:     Never,
		renewal:      renewal{lease: options.Lease, interval: options.Interval},
		backoff:      Backoff{Min: minRetryDelay, Max: maxRetryDelay, Random: random},
		sent:         map[uint64]*request{},
		retries:      map[uint64]Time{},
		acquisitions: map[ID]*request{},
		held:         map[uint64]*request{},
	}
}

// Deadline returns the end of the latest lease, and whether the session is usable until then.
func (s *Session) Deadline() (Time, bool) {
	return s.renewal.deadline, s.phase == usable
}

// Number returns the id that the cell gave the session when it was opened.
func (s *Session) Number() uint64 {
	return s.id
}

// Pending reports whether a request waits for its final outcome.
func (s *Session) Pending() bool {
	return len(s.unsent)+len(s.sent) > 0
}

// NextTick returns the time at which Tick must be called if no other input comes first.
func (s *Session) NextTick() Time {
	next := Never
	if s.phase == usable {
		next = s.renewal.deadline
	}
	switch {
	case s.connectedAt == Never || s.phase == ended:
	case s.phase != opening:
		_, retry := s.nextRetry()
		next = min(next, s.renewal.due, retry)
	case s.lastOpen == Never:
		next = s.openDue
	}
	return next
}

// SuspectAt returns the time at which to search for another connection, because an Open or a
// KeepAlive is still unanswered. Its node may be cut off from the others.
func (s *Session) SuspectAt() Time {
	since := Never
	if s.phase == opening {
		since = s.lastOpen
	} else if len(s.renewal.unanswered) > 0 {
		since = s.renewal.unanswered[0].sent
	}
	if since = max(since, s.connectedAt); since == Never {
		return Never
	}
	return since + s.options.Lease/3
}

// Drain returns the frames to send and the events that have accumulated since the last call.
func (s *Session) Drain() (frames [][]byte, events []Event) {
	frames, events, s.frames, s.events = s.frames, s.events, nil, nil
	return frames, events
}

// Tick does the work that is due.
func (s *Session) Tick(now Time) {
	s.handle(now, func() {})
}

// Connected reports a new connection to the leader, on which all unanswered frames are repeated.
func (s *Session) Connected(now Time) {
	s.handle(now, func() {
		s.connectedAt, s.lastOpen, s.openDue = now, Never, now
		if s.phase != opening {
			s.keepAlive(now)
			s.resend()
		}
	})
}

// Disconnected reports the end of the connection.
func (s *Session) Disconnected(now Time) {
	s.handle(now, func() { s.connectedAt = Never })
}

// Receive handles a frame from the leader, and ignores a frame that is not about this session.
func (s *Session) Receive(now Time, frame wire.Frame) {
	s.handle(now, func() {
		switch {
		case s.phase == opening:
			if frame.Nonce == s.options.Nonce && s.firstOpen != Never {
				s.opened(now, frame)
			}
		case frame.Session != s.id:
		case frame.Tag == wire.KeptAlive:
			s.renewal.answered(frame.Number)
		case frame.Tag == wire.SessionEnded && frame.Code == wire.EndedByClose:
			s.end(Closed, frame)
		case frame.Tag == wire.SessionEnded:
			s.end(EndedByCell, frame)
		case frame.Tag == wire.Reply || frame.Tag == wire.RequestRefused:
			s.reply(now, frame)
		case frame.Tag == wire.Lost:
			s.lost(frame)
		}
	})
}

// Close asks the cell to end the session. The caller must no longer rely on any of its locks.
func (s *Session) Close(now Time) {
	s.handle(now, func() {
		if s.firstOpen == Never {
			s.end(Closed, wire.Frame{})
		} else {
			s.submit(0, wire.Close{})
		}
	})
}

// handle applies an input. It checks the deadline first, so that a late answer cannot revive the
// session.
func (s *Session) handle(now Time, input func()) {
	if s.phase == usable && now >= s.renewal.deadline {
		s.end(LeaseRanOut, wire.Frame{})
	}
	if s.phase == ended {
		return
	}
	input()
	if s.phase == unproven && now < s.renewal.deadline {
		s.phase = usable
		s.emit(Usable, 0, wire.Frame{})
	}
	switch {
	case s.connectedAt == Never || s.phase == ended:
	case s.phase != opening:
		if now >= s.renewal.due {
			s.keepAlive(now)
		}
		s.sendRequests(now)
	case s.lastOpen == Never && now >= s.openDue:
		s.firstOpen, s.lastOpen = min(s.firstOpen, now), now
		o := s.options
		s.frames = append(s.frames, wire.Open(o.Nonce, o.TTL, o.Description, o.Labels))
	}
}

func (s *Session) opened(now Time, frame wire.Frame) {
	switch {
	case frame.Tag == wire.Opened:
		s.phase, s.id, s.backoff.last = unproven, frame.Session, 0
		// The cell may have acted on any copy of the Open frame, so the lease counts from when the first
		// copy was sent.
		s.renewal.deadline = s.firstOpen + s.options.Lease
		s.renewal.due = s.firstOpen + s.options.Interval
	case frame.Retry:
		s.lastOpen, s.openDue = Never, now+s.backoff.Next()
	default:
		s.end(NotOpened, frame)
	}
}

func (s *Session) keepAlive(now Time) {
	s.frames = append(s.frames, wire.KeepAlive(s.id, s.renewal.send(now)))
}

func (s *Session) end(kind Kind, frame wire.Frame) {
	s.phase = ended
	s.emit(kind, 0, frame)
}

func (s *Session) emit(kind Kind, id ID, frame wire.Frame) {
	s.events = append(s.events, Event{kind, id, frame})
}
