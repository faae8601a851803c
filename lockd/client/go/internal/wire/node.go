// Frames that a node sends.

package wire

import "strings"

// Tag identifies the type of a node's frame.
type Tag uint64

// The frame types that this client understands.
const (
	Welcome        Tag = 0
	Bye            Tag = 1
	Redirect       Tag = 2
	Opened         Tag = 3
	KeptAlive      Tag = 4
	SessionEnded   Tag = 5
	Reply          Tag = 6
	Lost           Tag = 7
	Members        Tag = 8
	Answer         Tag = 9
	Pong           Tag = 11
	Dismissed      Tag = 12
	OpenRefused    Tag = 13
	RequestRefused Tag = 14
)

// Outcome is the result of a request.
type Outcome uint64

// The outcomes of a request that this client distinguishes.
const (
	Granted      Outcome = 0
	Queued       Outcome = 1
	NotAvailable Outcome = 2
	TimedOut     Outcome = 3
	Released     Outcome = 6
	Over         Outcome = 12
)

// Values of Frame.Code, whose meaning depends on the type of the frame.
const (
	EndedByClose    = 1  // in SessionEnded
	EndedForeign    = 3  // in SessionEnded: the session lives on, under another identity
	KindExpired     = 4  // in Dismissed: the client's certificate has expired
	LastFinalKind   = 4  // in Dismissed: after a higher kind, a retry can help
	RefusedSession  = 0  // in a refusal: the session has ended
	RefusedHeld     = 11 // in a refusal: the owner already holds the lock
	RefusedDeadlock = 14 // in a refusal
	AnswerLock      = 2  // in Answer

	answerRefused  = 4
	answerExpiring = 10
	refusedQuota   = 5
	refusedBusy    = 19
)

// A Frame is a decoded frame. Its Tag decides which other fields are set.
type Frame struct {
	Tag       Tag
	Cell      Cell
	Nonce     Nonce
	Session   uint64
	Number    uint64 // the version, KeepAlive, sequence number, epoch or query that Tag is about
	Code      uint64 // the tag of a reason, a refusal or an answer
	Retry     bool
	Text      string   // a reason, or the leader's address
	Node      uint64   // the sender of Welcome
	Nodes     []uint64 // the members, in the order of Addresses
	Addresses []string
	Outcome   Outcome
	Grants    []Grant
	Holders   []Holder
	More      bool // whether Holders is incomplete
}

// A Grant is a lock that an acquisition received.
type Grant struct {
	Want, Token, Slot uint64
	Ticket            string
}

// A Holder is a grant as a query reports it.
type Holder struct {
	Token    uint64
	Metadata []byte
}

// Decode decodes a payload. A frame with an unknown tag is not an error.
func Decode(payload []byte) (Frame, error) {
	r := &Reader{Rest: payload}
	f := Frame{Tag: Tag(r.Number())}
	switch f.Tag {
	case Welcome:
		f.Number, f.Cell, f.Node = r.Number(), r.Cell(), r.Number()
	case Bye:
		f.Text = r.Text()
	case Redirect:
		f.Text = optional(r, r.address)
	case Opened:
		f.Nonce = r.nonce()
		if r.Bool() {
			r.fail() // only version 4 has a refusal here
		}
		f.Session = r.Number()
	case KeptAlive:
		f.Session, f.Number = r.Number(), r.Number()
	case SessionEnded:
		f.Session, f.Code = r.Number(), r.Number()
	case Reply:
		f.Session, f.Number, f.Outcome = r.Number(), r.Number(), Outcome(r.Number())
		if f.Outcome == Granted {
			f.Grants = r.grants()
		}
	case Lost:
		f.Session, f.Number, f.Text = r.Number(), r.Number(), r.Text()
	case Members:
		f.Number = r.Number()
		for range r.Count() {
			f.Nodes, f.Addresses = append(f.Nodes, r.Number()), append(f.Addresses, r.Text())
		}
	case Answer:
		if f.Number, f.Code = r.Number(), r.Number(); f.Code == AnswerLock && r.Bool() {
			f.Holders, f.More = r.holders(), r.Bool()
		} else if f.Code == answerRefused {
			refusal := r.Number()
			f.Retry = refusal == refusedQuota || refusal == refusedBusy
		} else if f.Code == answerExpiring {
			f.Retry = !r.Bool() // until the session has ended, an election can void the query
		}
	case Dismissed:
		f.Code, f.Text = r.Number(), r.Text()
	case OpenRefused:
		f.Nonce, f.Retry, f.Text, f.Code = r.nonce(), r.Bool(), r.Text(), r.Number()
	case RequestRefused:
		f.Session, f.Number = r.Number(), r.Number()
		f.Retry, f.Text, f.Code = r.Bool(), r.Text(), r.Number()
	}
	return f, r.Err
}

// address reads a node's number and address, and returns the address.
func (r *Reader) address() string {
	r.Number()
	return r.Text()
}

// ticketAlphabet is enforced because tickets are sent to MariaDB inside a string literal.
const ticketAlphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_."

func (r *Reader) grants() []Grant {
	grants := make([]Grant, r.Count())
	for i := range grants {
		grants[i] = Grant{Want: r.Number(), Token: r.Number(), Slot: r.Number()}
	}
	tickets := r.Count()
	if len(grants) == 0 || (tickets != 0 && tickets != len(grants)) {
		r.fail()
		return nil
	}
	for i := range tickets {
		if grants[i].Ticket = r.Text(); strings.Trim(grants[i].Ticket, ticketAlphabet) != "" {
			r.fail()
		}
	}
	return grants
}

// holders decodes a node's description of a lock as far as the list of holders, and returns that
// list.
func (r *Reader) holders() []Holder {
	age := func() bool { r.Number(); return r.Bool() }
	r.Bytes()                       // name
	if optional(r, r.Number) == 2 { // mode
		r.Number() // permits
	}
	r.Number()            // number of holders
	optional(r, r.Number) // oldest holder: session
	optional(r, r.Bytes)  // oldest holder: identity
	optional(r, age)
	optional(r, r.Number) // token
	r.Number()            // number of waiters
	optional(r, r.Number) // delay after an expiry
	holders := make([]Holder, r.Count())
	for i := range holders {
		r.Number()                // session
		r.Bytes()                 // identity
		r.Bytes()                 // description
		for range 2 * r.Count() { // labels
			r.Bytes()
		}
		optional(r, r.Bytes) // owner
		optional(r, age)
		holders[i].Token = r.Number()
		r.Number()           // slot
		r.Number()           // entries
		optional(r, r.Bytes) // reason of a break
		if r.Bool() {
			r.Number() // version
			holders[i].Metadata = r.Bytes()
		}
	}
	return holders
}
