// Package names decides when a host name is looked up, and which addresses a dial uses. It has no
// I/O or clock.
package names

import (
	"slices"
	"time"
)

const (
	// Patience is how long after its start a lookup can delay a dial that has remembered addresses.
	// It is also how long dials reuse the result of a lookup before they start another.
	Patience = 250 * time.Millisecond
	// RetryInterval is the minimum wait before a failed lookup is repeated in the background.
	RetryInterval = 2 * time.Second

	refreshInterval = 30 * time.Second
	maxAddresses    = 16
)

// A Name is the state of one host name. The zero value has never been looked up.
type Name struct {
	Addresses []string // of the last good answer; never modified in place
	Pending   bool
	Failure   string // of the last lookup

	changed time.Time // when the last lookup began or ended
}

// Begin reports whether the caller must start a lookup. A dial or a search is urgent.
func (n *Name) Begin(now time.Time, isUrgent bool) bool {
	interval := refreshInterval
	if isUrgent {
		interval = Patience
	} else if n.Failure != "" || len(n.Addresses) == 0 {
		interval = RetryInterval
	}
	if n.Pending || now.Sub(n.changed) < interval {
		return false
	}
	n.Pending, n.changed = true, now
	return true
}

// Finish records the result of a lookup. Even "no such host" keeps the addresses, because broken
// name servers give that answer too.
func (n *Name) Finish(now time.Time, addresses []string, failure string) {
	if n.Pending, n.Failure, n.changed = false, failure, now; failure == "" {
		n.Addresses = addresses[:min(len(addresses), maxAddresses)]
	}
}

// Wait returns how long a dial waits for the pending lookup. Without addresses there is no limit.
func (n *Name) Wait(now time.Time) (wait time.Duration, isLimited bool) {
	return max(Patience-now.Sub(n.changed), 0), len(n.Addresses) > 0
}

// Trouble says why the addresses are not a fresh answer, or is empty if they are one.
func (n *Name) Trouble() string {
	switch {
	case n.Failure != "":
		return "the DNS lookup failed: " + n.Failure
	case n.Pending:
		return "the DNS lookup has no answer yet"
	case len(n.Addresses) == 0:
		return "the DNS lookup gave no address"
	}
	return ""
}

// Forget drops a remembered address that refused the client, unless a fresh answer has it too.
func (n *Name) Forget(address string) {
	if i := slices.Index(n.Addresses, address); i >= 0 && n.Trouble() != "" {
		n.Addresses = slices.Concat(n.Addresses[:i], n.Addresses[i+1:])
	}
}
