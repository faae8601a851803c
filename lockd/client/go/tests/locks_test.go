package tests

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

func TestGoroutinesOfSeveralClientsExcludeEachOtherUnderRisingTokens(t *testing.T) {
	clients := []*lockd.Client{connect(t), connect(t)}
	tokens, inside := make(chan uint64, 80), make(chan struct{}, 1)
	var workers sync.WaitGroup
	for worker := range 8 {
		workers.Go(func() {
			for range 10 {
				lock := must(clients[worker%2].Lock(t.Context(), t.Name()))
				select {
				case inside <- struct{}{}:
					tokens <- lock.Token()
					time.Sleep(time.Millisecond)
					<-inside
				default:
					t.Error("two holders")
				}
				check(lock.Unlock(t.Context()))
			}
		})
	}
	workers.Wait()
	close(tokens)
	equal(t, len(tokens), 80)
	var last uint64
	for token := range tokens {
		equal(t, token > last, true)
		last = token
	}
}

func TestContextBoundsOnlyTheWait(t *testing.T) {
	type key struct{}
	client := connect(t)
	ctx, cancel := context.WithCancel(context.WithValue(t.Context(), key{}, "value"))
	lock := must(client.Lock(ctx, t.Name()))
	waiter := background(func() error { return failure(client.Lock(ctx, t.Name())) })
	sharedCell().awaitWaiters(t, t.Name(), 1)
	cancel()
	expect(t, receive(t, waiter), context.Canceled)
	sharedCell().awaitWaiters(t, t.Name(), 0)

	expect(t, lock.Context().Err())
	equal(t, lock.Context().Value(key{}), "value")
	expect(t, failure(client.TryLock(t.Context(), t.Name())), lockd.ErrLocked)
	expect(t, failure(client.Lock(ctx, t.Name()+"/free")), context.Canceled)

	lock.Unlock(ctx) // sends the release although ctx has ended
	expect(t, failure(client.Lock(t.Context(), t.Name())))
	expect(t, lock.Unlock(t.Context()))
	expect(t, context.Cause(lock.Context()), lockd.ErrUnlocked)
}

func TestWaitsThatEndAroundTheirGrantLeaveNothingHeld(t *testing.T) {
	client := connect(t)
	for i := range 100 {
		ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i*i)*time.Microsecond)
		if lock, err := client.Lock(ctx, t.Name()); err == nil {
			expect(t, lock.Unlock(t.Context()))
		} else {
			expect(t, err, context.DeadlineExceeded)
		}
		cancel()
	}
	expect(t, failure(client.TryLock(t.Context(), t.Name())))
}

func TestSharedLocksAdmitReadersButNoWriter(t *testing.T) {
	client, ctx := connect(t), t.Context()
	first := must(client.TryLock(ctx, t.Name(), lockd.Shared()))
	second := must(client.TryLock(ctx, t.Name(), lockd.Shared()))
	expect(t, first.Unlock(ctx))
	expect(t, failure(client.TryLock(ctx, t.Name())), lockd.ErrLocked)
	expect(t, second.Unlock(ctx))
	expect(t, failure(client.TryLock(ctx, t.Name())))
}

func TestSemaphoreHasSoManyPermits(t *testing.T) {
	client, ctx := connect(t), t.Context()
	for slot := range 2 {
		equal(t, must(client.Lock(ctx, t.Name(), lockd.Permits(2))).Slot(), slot)
	}
	expect(t, failure(client.TryLock(ctx, t.Name(), lockd.Permits(2))), lockd.ErrLocked)
	_, err := client.TryLock(ctx, t.Name(), lockd.Permits(3))
	expect(t, err, lockd.ErrRefused)
	contains(t, err, "has 2 permits")
	expect(t, failure(client.Leader(ctx, t.Name())))
}

func TestLockAllTakesEveryLockOrNone(t *testing.T) {
	client, ctx, names := connect(t), t.Context(), []string{"all/a", "all/b"}
	blocker := must(client.Lock(ctx, "all/b"))
	expect(t, failure(client.LockAll(ctx, names, lockd.NoWait())), lockd.ErrLocked)
	expect(t, must(client.TryLock(ctx, "all/a")).Unlock(ctx))
	expect(t, blocker.Unlock(ctx))

	lock := must(client.LockAll(ctx, names, lockd.Shared("all/b")))
	equal(t, len(lock.Grants()), 2)
	equal(t, lock.Ticket(), lock.Grants()[0].Ticket)
	expect(t, failure(client.TryLock(ctx, "all/a", lockd.Shared())), lockd.ErrLocked)
	expect(t, failure(client.TryLock(ctx, "all/b", lockd.Shared())))
}

func TestLockAnyTakesTheFirstFreeLock(t *testing.T) {
	client, names := connect(t), []string{"any/a", "any/b"}
	for _, name := range names {
		equal(t, must(client.LockAny(t.Context(), names)).Name(), name)
	}
	expect(t, failure(client.LockAny(t.Context(), names, lockd.NoWait())), lockd.ErrLocked)
}

func TestDeadlockOfOwnersIsRefused(t *testing.T) {
	client, ctx := connect(t), t.Context()
	must(client.Lock(ctx, "cycle/a", lockd.Owner("one")))
	b := must(client.Lock(ctx, "cycle/b", lockd.Owner("two")))
	one := background(func() error {
		return failure(client.Lock(ctx, "cycle/b", lockd.Owner("one")))
	})
	sharedCell().awaitWaiters(t, "cycle/b", 1)
	expect(t, failure(client.Lock(ctx, "cycle/a", lockd.Owner("two"))), lockd.ErrDeadlock)
	expect(t, failure(client.Lock(ctx, "cycle/a", lockd.Owner("one"))), lockd.ErrDeadlock)
	expect(t, b.Unlock(ctx))
	expect(t, receive(t, one))
}

func TestBargingPassesAWaiterThatAlsoWantsAnotherLock(t *testing.T) {
	client, ctx := connect(t), t.Context()
	must(client.Lock(ctx, "barge/a", lockd.DelayAfterExpiry(time.Second)))
	go client.LockAll(ctx, []string{"barge/a", "barge/b"})
	sharedCell().awaitWaiters(t, "barge/a", 1)
	expect(t, failure(client.TryLock(ctx, "barge/b")), lockd.ErrLocked)
	expect(t, failure(client.TryLock(ctx, "barge/b", lockd.Barging())))
}

func TestMoreAcquisitionsThanTheWindowAreAllGranted(t *testing.T) {
	client := connect(t)
	var workers sync.WaitGroup
	for i := range 1100 {
		workers.Go(func() { must(client.Lock(t.Context(), fmt.Sprint("many/", i))) })
	}
	workers.Wait()
	expect(t, client.Close())
}

func TestInvalidArgumentsAreRefusedBeforeTheyAreSent(t *testing.T) {
	client, ctx := connect(t), t.Context()
	for _, name := range []string{"", "a\n", "\u0085", "\xff", strings.Repeat("a", 257)} {
		expect(t, failure(client.Lock(ctx, name)), lockd.ErrInvalid)
		expect(t, failure(client.Leader(ctx, name)), lockd.ErrInvalid)
	}
	for _, options := range [][]lockd.Option{
		{lockd.Permits(0)}, {lockd.Permits(2), lockd.Shared()}, {lockd.Shared("other")},
		{lockd.Metadata(make([]byte, 4097))}, {lockd.Owner("")}, {lockd.DelayAfterExpiry(-1)},
	} {
		expect(t, failure(client.Lock(ctx, "a", options...)), lockd.ErrInvalid)
	}
	expect(t, failure(client.LockAll(ctx, nil)), lockd.ErrInvalid)
}

func TestCloseReleasesLocksAndEndsWaits(t *testing.T) {
	client, ctx := connect(t), t.Context()
	lock := must(client.Lock(ctx, t.Name()))
	waiter := background(func() error { return failure(client.Lock(ctx, t.Name())) })
	sharedCell().awaitWaiters(t, t.Name(), 1)
	expect(t, client.Close())
	expect(t, receive(t, waiter), lockd.ErrClosed)
	expect(t, lock.Err(), lockd.ErrClosed)
	expect(t, lock.Unlock(ctx))
	expect(t, failure(client.Lock(ctx, t.Name())), lockd.ErrClosed)
	expect(t, failure(client.Leader(ctx, t.Name())), lockd.ErrClosed)
	expect(t, failure(connect(t).TryLock(ctx, t.Name())))
}

func TestBrokenLockEndsItsContextAndSparesTheOthers(t *testing.T) {
	client, ctx := connect(t), t.Context()
	other := must(client.Lock(ctx, t.Name()+"/other"))
	for _, flags := range [][]string{nil, {"--now"}} {
		lock := must(client.TryLock(ctx, t.Name()))
		breaking := background(func() error { return breakLock(t.Name(), flags...) })
		receive(t, lock.Context().Done())
		expect(t, context.Cause(lock.Context()), lockd.ErrLost)
		contains(t, lock.Err(), "maintenance")
		expect(t, lock.Unlock(ctx), lockd.ErrLost)
		expect(t, receive(t, breaking))
	}
	expect(t, other.Unlock(ctx))
}

func TestLeaderCampaignsAgainAfterALossAndStepsDownOnReturn(t *testing.T) {
	observer := connect(t)
	expect(t, failure(observer.Leader(t.Context(), t.Name())), lockd.ErrNoLeader)
	terms, resign, errResigned := make(chan uint64), make(chan struct{}), errors.New("resigned")
	candidate := sharedCell().connect(t, lockd.Config{Labels: map[string]string{"zone": "a"}})
	result := background(func() error {
		lead := func(ctx context.Context, term *lockd.Lock) error {
			terms <- term.Token()
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-resign:
				return errResigned
			}
		}
		return candidate.RunAsLeader(t.Context(), t.Name(), []byte("10.0.0.1"), lead)
	})
	first := receive(t, terms)
	leader := must(observer.Leader(t.Context(), t.Name()))
	equal(t, leader.Token, first)
	equal(t, string(leader.Value), "10.0.0.1")

	expect(t, breakLock(t.Name(), "--now"))
	equal(t, receive(t, terms) > first, true)
	close(resign)
	expect(t, receive(t, result), errResigned)
	expect(t, failure(observer.Leader(t.Context(), t.Name())), lockd.ErrNoLeader)
}

// Programs written for 0.2.0 may compare these errors with ==.
func TestErrorsThatWereNeverWrappedStayComparable(t *testing.T) {
	client, ctx := connect(t), t.Context()
	lock := must(client.Lock(ctx, t.Name()))
	names := []string{t.Name(), t.Name() + "/other"}
	equal(t, failure(client.LockAll(ctx, names, lockd.NoWait())), lockd.ErrLocked)
	equal(t, lock.Unlock(ctx), nil)
}
