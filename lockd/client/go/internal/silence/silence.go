// Package silence limits the handshakes of a search that runs beside a silent connection. The
// leader may only be stalling, and a handshake costs it far more than a renewal. The package has no
// I/O or clock: times count from the start of the search.
package silence

import (
	"slices"
	"time"
)

const (
	// Grace is the time for which the silent leader gets no handshake.
	Grace = 500 * time.Millisecond
	// HeadStart is the lead of the preferred kind of route, direct or relayed, over the other kind.
	HeadStart = 250 * time.Millisecond
	// stuckAfter is the age at which an attempt may be stuck on its way to the leader.
	stuckAfter = time.Second
)

// A Gate admits the attempts of one search. It is not safe for concurrent use.
type Gate struct {
	Address    string // of the silent connection
	Relayed    bool
	Leader     string // the address in Members of the node at the end of that connection
	Configured []string
	Members    []string

	pending []*Attempt
}

// An Attempt is an admitted greeting.
type Attempt struct {
	Start     time.Duration // the caller waits until then
	Connected bool          // set by the caller once TCP has connected

	address string
	relay   bool
}

// Admit returns nil if an earlier attempt should finish instead. Otherwise the caller must call
// [Gate.Finish] afterwards. A relay is assumed to lead to the silent leader.
func (g *Gate) Admit(now time.Duration, address string, relay bool) *Attempt {
	a := &Attempt{Start: now, address: address, relay: relay}
	if !relay && !g.mayBeLeader(address) {
		return a
	}
	if a.Start = max(now, Grace); relay != g.Relayed {
		a.Start = max(now, Grace+HeadStart)
	}
	if slices.ContainsFunc(g.pending, func(earlier *Attempt) bool { return g.blocks(earlier, a) }) {
		return nil
	}
	g.pending = append(g.pending, a)
	return a
}

// Finish records the end of an attempt.
func (g *Gate) Finish(a *Attempt) {
	g.pending = slices.DeleteFunc(g.pending, func(other *Attempt) bool { return other == a })
}

// IsLeader reports whether an address from a redirect is the silent leader's own.
func (g *Gate) IsLeader(address string) bool {
	return address == g.Leader && g.isMember(address)
}

func (g *Gate) blocks(earlier, next *Attempt) bool {
	age := next.Start - earlier.Start
	switch {
	case earlier.relay != next.relay:
		return false
	case g.mayBeBalancer(next.address):
		return age < HeadStart // the earlier attempt may have met a frozen follower
	case earlier.address == next.address:
		// An attempt without a TCP connection costs the node nothing, and TCP retries too slowly.
		return earlier.Connected || age < stuckAfter
	}
	return next.relay && age < stuckAfter
}

func (g *Gate) mayBeLeader(address string) bool {
	switch {
	case g.isMember(address):
		return address == g.Leader
	case g.mayBeBalancer(address):
		return false
	case address == g.Address:
		return !g.Relayed
	}
	// This is another name of some node. It can wait if the members' own addresses work from here.
	return len(g.Members) == 1 || g.isMember(g.Address)
}

func (g *Gate) mayBeBalancer(address string) bool {
	return !g.isMember(address) && len(g.Configured) < len(g.Members)
}

// isMember reports whether exactly one member has the address.
func (g *Gate) isMember(address string) bool {
	i := slices.Index(g.Members, address)
	return i >= 0 && !slices.Contains(g.Members[i+1:], address)
}
