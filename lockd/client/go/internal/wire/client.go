// Frames that a client sends.

package wire

import (
	"maps"
	"slices"
	"time"
)

// Version is the version of the protocol that this package speaks.
const Version = 5

// Cell is the id of a cell.
type Cell [16]byte

// Nonce is the random number under which a session is opened, in its encoded form.
type Nonce string

// NewNonce makes a nonce of 126 of the given random bits.
func NewNonce(random [18]byte) Nonce {
	for i := range random {
		random[i] |= 0x80
	}
	return Nonce(append(random[:], 1))
}

// Hello is the first frame of a connection.
func Hello(cell Cell) []byte {
	return append(writer{0}.numbers(Version), cell[:]...)
}

// Open opens a session, once for each nonce.
func Open(nonce Nonce, ttl time.Duration, description string, labels map[string]string) []byte {
	w := append(writer{1}, nonce...).numbers(uint64(ttl.Milliseconds()))
	w = w.string(description).numbers(uint64(len(labels)))
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		w = w.string(key).string(labels[key])
	}
	return w
}

// KeepAlive renews a session.
func KeepAlive(session, number uint64) []byte {
	return writer{2}.numbers(session, number)
}

// Request submits an operation, which the cell applies once for each sequence number.
func Request(session, sequence, acknowledged uint64, operation Operation) []byte {
	return operation.appendTo(writer{3}.numbers(session, sequence, acknowledged))
}

// QueryLock asks the leader for the first holders of a lock, at most limit of them.
func QueryLock(id uint64, lock string, limit uint32) []byte {
	return writer{4}.numbers(id, 2).string(lock).numbers(0, 0, uint64(limit)).bool(false)
}

// QueryExpire asks the leader to expire a session of the client's own identity now.
func QueryExpire(id, session uint64) []byte {
	return writer{4}.numbers(id, 11, session).bool(false)
}

// Ping asks the node for a Pong.
func Ping() []byte {
	return []byte{7}
}

// An Operation is one of [*Acquire], [Cancel], [Release] and [Close].
type Operation interface {
	appendTo(writer) writer
}

// Kind says whether an acquisition asks for one lock, for all of several, or for any of several.
type Kind uint8

// The kinds of acquisition.
const (
	One Kind = iota
	All
	Any
)

// A Want names a lock. It is exclusive unless Shared or Permits is set.
type Want struct {
	Lock    string
	Shared  bool
	Permits uint32
}

// Forever is the Wait of an acquisition that stays queued until it is granted or cancelled.
const Forever time.Duration = -1

// Acquire takes locks, or queues for them.
type Acquire struct {
	Kind     Kind
	Wants    []Want
	Wait     time.Duration // 0 does not queue
	Ticket   bool
	Owner    string // empty for none
	Barge    bool
	Delay    time.Duration
	Metadata string
}

func (a *Acquire) appendTo(w writer) writer {
	w = w.numbers(0, uint64(a.Kind))
	if a.Kind != One {
		w = w.numbers(uint64(len(a.Wants)))
	}
	for _, want := range a.Wants {
		if w = w.string(want.Lock); want.Permits > 0 {
			w = w.numbers(2, uint64(want.Permits))
		} else {
			w = w.bool(want.Shared)
		}
	}
	switch a.Wait {
	case 0:
		w = w.numbers(0)
	case Forever:
		w = w.numbers(2)
	default:
		w = w.numbers(1, uint64(a.Wait.Milliseconds()))
	}
	if w = w.bool(a.Ticket).bool(a.Owner != ""); a.Owner != "" {
		w = w.string(a.Owner).numbers(1) // one entry: not reentrant
	}
	return w.bool(a.Barge).numbers(uint64(a.Delay.Milliseconds())).string(a.Metadata)
}

// Cancel withdraws the acquisition with this sequence number, and releases it if it was granted.
type Cancel struct{ Acquire uint64 }

func (c Cancel) appendTo(w writer) writer { return w.numbers(1, c.Acquire) }

// Release releases the grants of an acquisition, whose lowest token is Token.
type Release struct{ Acquire, Token uint64 }

func (r Release) appendTo(w writer) writer { return w.numbers(2, r.Acquire, r.Token) }

// Close ends the session.
type Close struct{}

func (Close) appendTo(w writer) writer { return w.numbers(4) }
