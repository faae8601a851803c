// Binds locks to contexts, from which a wrapped pool reads them.

package lockd

import (
	"context"
	"slices"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// loanKey is the context key of a loan.
type loanKey struct{}

// A loan is the locks of a context.
type loan struct {
	locks []lentLock
	// hasLeft reports a [WithoutLocks], which also leaves the lock of [Lock.LendTo].
	hasLeft bool
}

// A lentLock is one lock of a context.
type lentLock struct {
	lock  *Lock
	block *block // from which the context has inherited the lock; nil after an explicit Lend
}

func loanOf(ctx context.Context) loan {
	found, _ := ctx.Value(loanKey{}).(loan)
	return found
}

// Lend returns a context that has this lock and those of ctx. A wrapped pool fences the
// transactions and statements of that context, and refuses them once this lock is lost or unlocked.
// The lock replaces an ended one of the same name in ctx. Unlike [Lock.Context], the context does
// not end with the lock. A shared lock is skipped.
func (l *Lock) Lend(ctx context.Context) context.Context { return lend(ctx, lentLock{lock: l}) }

func lend(ctx context.Context, added lentLock) context.Context {
	lent := loanOf(ctx)
	lent.locks = withLock(lent.locks, added)
	return context.WithValue(ctx, loanKey{}, lent)
}

// WithoutLocks returns a context whose work is not fenced, for recording a failure or for unrelated
// background work. ctx may have ended with its lock, so the result is never cancelled, like that of
// [context.WithoutCancel]. A transaction that a lock has joined stays fenced. With this context,
// [FencedPgx] begins a transaction of its own.
func WithoutLocks(ctx context.Context) context.Context {
	ctx = context.WithValue(context.WithoutCancel(ctx), transactionKey{}, nil)
	return context.WithValue(ctx, loanKey{}, loan{hasLeft: true})
}

// FencedTransactions counts the SQL transactions and autocommit statements that have presented this
// lock. A test can assert with it that neither the wrapper nor the context was forgotten.
func (l *Lock) FencedTransactions() int { return int(l.presentations.Load()) }

// withLock adds a lock that permits writes to a copy of a set. It removes each ended lock whose
// names are all held again, so that a job can start its next run from its own context.
func withLock(locks []lentLock, added lentLock) []lentLock {
	if !permitsWrites(added.lock.grants) {
		return locks
	}
	held, hasEnded := added.lock.writableNames(), make([]bool, len(locks))
	for i, lent := range locks {
		l := lent.lock
		l.client.step(func(session.Time) { hasEnded[i] = l.ended != nil || l.unlocked })
		if !hasEnded[i] {
			held = append(held, l.writableNames()...)
		}
	}
	isMissing := func(name string) bool { return !slices.Contains(held, name) }
	var result []lentLock
	for i, lent := range locks {
		isReplaced := hasEnded[i] && !slices.ContainsFunc(lent.lock.writableNames(), isMissing)
		if lent.lock != added.lock && !isReplaced {
			result = append(result, lent)
		}
	}
	return append(result, added)
}

func (l *Lock) writableNames() (names []string) {
	for _, grant := range l.grants {
		if !grant.Shared {
			names = append(names, grant.Name)
		}
	}
	return names
}

// find returns the entry of a lock, if the loan has one.
func (n loan) find(lock *Lock) (lentLock, bool) {
	for _, lent := range n.locks {
		if lent.lock == lock {
			return lent, true
		}
	}
	return lentLock{}, false
}

// outcomeUnder returns the outcome of all fenced work under some locks.
func outcomeUnder(locks ...*Lock) (outcome Outcome) {
	for _, lock := range locks {
		lock.client.step(func(session.Time) { outcome = max(outcome, lock.outcomeSoFar()) })
	}
	return outcome
}

// retake returns a lock that the caller has unlocked, but that an open transaction of a wrapped
// pool still keeps, or nil. Only the lock in its context, or its owner's name, identifies the
// caller: unrelated goroutines may share every other context.
func (c *Client) retake(ctx context.Context, request *wire.Acquire) (found *Lock) {
	lent := loanOf(ctx)
	if len(lent.locks) == 0 && request.Owner == "" {
		return nil
	}
	c.step(func(session.Time) {
		for lock := range c.lingering {
			earlier := lock.request
			isSame := earlier.Kind == request.Kind && slices.Equal(earlier.Wants, request.Wants)
			_, isLent := lent.find(lock)
			isOwn := earlier.Owner == request.Owner && (request.Owner != "" || isLent)
			if isSame && isOwn {
				delete(c.lingering, lock)
				found, lock.unlocked = lock, false
				lock.stopReminder()
				return
			}
		}
	})
	return found
}
