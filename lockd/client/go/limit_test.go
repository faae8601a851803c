package lockd

import (
	"bytes"
	"errors"
	"log/slog"
	"math"
	"strings"
	"testing"
	"time"

	"lockd.invalid/lockd/internal/wire"
)

// queued submits an acquisition, which has the next sequence number of the bench's session.
func (b *bench) queued(t *testing.T, options ...Option) *Lock {
	request, err := newAcquire(wire.One, []string{"a"}, options)
	if err != nil {
		t.Fatal(err)
	}
	b.config.Logger = slog.New(slog.DiscardHandler)
	lock := newLock(t.Context(), b.Client, &request.Acquire)
	lock.atMost = request.atMost
	b.step(lock.submit)
	return lock
}

// grant answers an acquisition. The test must not have sent a release before that acquisition.
func (b *bench) grant(lock *Lock) *Lock {
	number := uint64(lock.id)
	b.hear(wire.Frame{Tag: wire.Reply, Session: 7, Number: number, Grants: []wire.Grant{{Token: 1}}})
	return lock
}

func expectOverdue(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, ErrLost) || !errors.Is(err, ErrHeldTooLong) ||
		!strings.Contains(err.Error(), "AtMost(") {
		t.Fatalf("got %v, want a loss that names AtMost", err)
	}
}

func TestFirstCheckAfterAPauseReportsTheLimit(t *testing.T) {
	for _, check := range []func(*Lock) error{(*Lock).Err, (*Lock).UnlockNoWait, (*Lock).pin} {
		b := newBench(t)
		lock := b.grant(b.queued(t, AtMost(time.Hour)))
		b.clock.elapsed += time.Hour
		expectOverdue(t, check(lock))
	}
}

func TestLimitCountsFromTheGrantAndCapsTheDeadline(t *testing.T) {
	b := newBench(t)
	lock := b.queued(t, AtMost(2*time.Hour))
	b.passHours(3)
	b.grant(lock)
	b.passHours(1)
	if left := time.Until(lock.Deadline()); lock.Err() != nil || left <= 0 || left > time.Hour {
		t.Fatal(lock.Err(), left)
	}
	b.passHours(1)
	expectOverdue(t, lock.Err())
}

func TestLimitsEndTheirOwnLocksInOrder(t *testing.T) {
	b := newBench(t)
	var locks []*Lock
	for _, limit := range []time.Duration{math.MaxInt64, 2 * time.Hour, time.Hour, time.Hour} {
		locks = append(locks, b.grant(b.queued(t, AtMost(limit))))
	}
	timely := locks[3]
	timely.UnlockNoWait()
	b.passHours(1)
	if !locks[2].freed || locks[1].Err() != nil {
		t.Fatal(locks[2].Err(), locks[1].Err())
	}
	b.passHours(1)
	if !locks[1].freed || locks[0].Err() != nil || !errors.Is(timely.Err(), ErrUnlocked) {
		t.Fatal(locks[1].Err(), locks[0].Err(), timely.Err())
	}
}

// kept returns a lock that is unlocked, but that an open transaction keeps.
func (b *bench) kept(t *testing.T, options ...Option) *Lock {
	b.lingering = map[*Lock]bool{}
	lock := b.grant(b.queued(t, options...))
	lock.pin()
	lock.hasJoined.Store(true)
	lock.UnlockNoWait()
	return lock
}

func TestRetakenLockGetsTheLimitOfThatCall(t *testing.T) {
	for name, c := range map[string]struct{ first, second Option }{
		"later":   {AtMost(2 * time.Hour), AtMost(3 * time.Hour)},
		"earlier": {AtMost(9 * time.Hour), AtMost(3 * time.Hour)},
		"added":   {Option{}, AtMost(3 * time.Hour)},
		"removed": {AtMost(2 * time.Hour), Option{}},
	} {
		b := newBench(t)
		lock := b.kept(t, c.first)
		b.passHours(1)
		if again, err := b.Lock(lock.Lend(t.Context()), "a", c.second); again != lock {
			t.Fatal(name, again, err)
		}
		if b.passHours(2); lock.Err() != nil {
			t.Fatal(name, lock.Err())
		}
		if b.passHours(1); name != "removed" {
			expectOverdue(t, lock.Err())
		} else if lock.Err() != nil {
			t.Fatal(name, lock.Err())
		}
	}
}

func TestKeptLockWhoseLimitHasPassedIsNotRetaken(t *testing.T) {
	b := newBench(t)
	lock := b.kept(t, AtMost(time.Hour))
	b.clock.elapsed += time.Hour
	if b.retake(lock.Lend(t.Context()), &acquisition{*lock.request, 9 * time.Hour}) != nil {
		t.Fatal("the lock has returned")
	}
	expectOverdue(t, lock.Err())
}

func TestRefusalOfTheFenceAfterTheLimitHasTheLimitAsItsReason(t *testing.T) {
	b := newBench(t)
	s := &scope{locks: []*Lock{b.grant(b.queued(t, AtMost(time.Hour)))}}
	b.passHours(1)
	err := s.addCause(t.Context(), errors.New("FENCED FN001"), false)
	if expectOverdue(t, err); !errors.Is(err, ErrStale) {
		t.Fatal(err)
	}
}

func TestLostSessionIsNotEndedByALimitOrAnOverdueUnlock(t *testing.T) {
	b := newBench(t)
	overdue := b.grant(b.queued(t, AtMost(time.Hour)))
	running := b.grant(b.queued(t, AtMost(23*time.Hour)))
	b.passHours(24) // the lease ends between the two limits
	expectOverdue(t, overdue.UnlockNoWait())
	expire := wire.AppendFrame(nil, wire.QueryExpire(3, 7))
	if bytes.Contains(b.link.out, expire) {
		t.Fatal("sent while a lock is in use")
	}
	if running.UnlockNoWait(); !bytes.Contains(b.link.out, expire) {
		t.Fatal("not sent")
	}
}
