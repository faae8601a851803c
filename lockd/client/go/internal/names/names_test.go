package names

import (
	"slices"
	"testing"
	"time"
)

func resolved() (*Name, time.Time) {
	n := new(Name)
	n.Finish(time.Unix(0, 0), []string{"a", "b"}, "")
	return n, time.Unix(1, 0)
}

func TestDialsShareOneLookupAndOneWait(t *testing.T) {
	n, now := resolved()
	if n.Begin(now, false) || !n.Begin(now, true) || n.Begin(now.Add(time.Hour), true) {
		t.Fatal("not exactly one lookup")
	}
	if wait, isLimited := n.Wait(now.Add(Patience - 1)); wait != 1 || !isLimited {
		t.Fatal(wait, isLimited)
	}
	if _, isLimited := new(Name).Wait(now); isLimited {
		t.Fatal("a dial without addresses must wait")
	}
}

func TestAddressesLastUntilARefusalOrAFreshAnswer(t *testing.T) {
	n, now := resolved()
	n.Finish(now, nil, "no such host")
	if n.Forget("a"); !slices.Equal(n.Addresses, []string{"b"}) || n.Trouble() == "" {
		t.Fatal(n)
	}
	n.Finish(now, []string{"c"}, "")
	if n.Forget("c"); !slices.Equal(n.Addresses, []string{"c"}) || n.Trouble() != "" {
		t.Fatal(n)
	}
}
