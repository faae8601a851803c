package silence

import (
	"testing"
	"time"
)

const (
	direct, relayed = false, true
	never           = time.Duration(-1)
)

var members = []string{"a", "b", "c"}

func admit(
	t *testing.T, g *Gate, now time.Duration, address string, relay bool, want time.Duration,
) *Attempt {
	t.Helper()
	a := g.Admit(now, address, relay)
	if (a == nil) != (want == never) || (a != nil && a.Start != want) {
		t.Fatalf("got %+v, want a start at %v", a, want)
	}
	return a
}

func TestFollowersAreAskedAtOnceAndTheLeaderGetsOneHandshakeLater(t *testing.T) {
	g := &Gate{Address: "a", Leader: "a", Configured: members, Members: members}
	admit(t, g, 0, "b", direct, 0)
	admit(t, g, 0, "alias", direct, Grace)
	admit(t, g, 0, "a", direct, Grace)
	admit(t, g, time.Second, "a", direct, never)
	a := admit(t, g, 2*time.Second, "a", direct, 2*time.Second) // the first has not connected
	a.Connected = true
	admit(t, g, time.Minute, "a", direct, never)
	g.Finish(a)
	admit(t, g, time.Minute, "a", direct, time.Minute)
}

func TestRelaysToTheSilentLeaderTakeTurns(t *testing.T) {
	g := &Gate{Address: "a", Leader: "a", Configured: members, Members: members}
	admit(t, g, 0, "b", relayed, Grace+HeadStart).Connected = true
	admit(t, g, time.Second, "c", relayed, never)
	admit(t, g, 2*time.Second, "b", relayed, never)
	admit(t, g, 2*time.Second, "c", relayed, 2*time.Second)
}

func TestRelayedClientPrefersAnotherRelay(t *testing.T) {
	g := &Gate{Address: "b", Relayed: true, Leader: "a", Configured: members, Members: members}
	admit(t, g, 0, "c", relayed, Grace)
	admit(t, g, 0, "a", direct, Grace+HeadStart)
}

func TestAttemptsToALoadBalancerOverlap(t *testing.T) {
	g := &Gate{Address: "lb", Leader: "a", Configured: []string{"lb"}, Members: members}
	for _, relay := range []bool{direct, relayed} {
		admit(t, g, time.Second, "lb", relay, time.Second).Connected = true
		admit(t, g, time.Second+HeadStart, "lb", relay, time.Second+HeadStart)
	}
}
