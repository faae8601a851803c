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
	locks []*Lock
	// hasLeft reports a [WithoutLocks], which also leaves the lock of [Lock.LendTo].
	hasLeft bool
}

func loanOf(ctx context.Context) loan {
	found, _ := ctx.Value(loanKey{}).(loan)
	return found
}

// WithLock acquires a lock, calls work with a context from [Lock.Lend], and unlocks. It returns the
// error of work, or else that of [Lock.Unlock]. For either, [OutcomeOf] covers all fenced work
// under the lock, so test the error of work with [errors.Is] or [errors.As].
func (c *Client) WithLock(
	ctx context.Context, name string, work func(context.Context, *Lock) error, options ...Option,
) (err error) {
	lock, err := c.Lock(ctx, name, options...)
	if err != nil {
		return err
	}
	defer func() {
		if unlocked := lock.unlockAfterWork(ctx); err == nil {
			err = unlocked
		}
		err = afterWork(err, outcomeUnder(lock))
	}()
	return work(lock.Lend(ctx), lock)
}

// Lend returns a context that has this lock and those of ctx. A wrapped pool fences the
// transactions and statements of that context, and refuses them once one of its locks is lost or
// unlocked. Unlike [Lock.Context], the context does not end with the lock. A shared lock is
// skipped.
func (l *Lock) Lend(ctx context.Context) context.Context {
	lent := loanOf(ctx)
	lent.locks = withLock(lent.locks, l)
	return context.WithValue(ctx, loanKey{}, lent)
}

// WithoutLocks returns a context whose work is not fenced, for recording a failure or for unrelated
// background work. ctx may have ended with its lock, so the result is never cancelled, like that of
// [context.WithoutCancel]. A transaction that a lock has joined stays fenced.
func WithoutLocks(ctx context.Context) context.Context {
	ctx = context.WithValue(context.WithoutCancel(ctx), scopeKey{}, nil)
	return context.WithValue(ctx, loanKey{}, loan{hasLeft: true})
}

// FencedTransactions counts the SQL transactions and autocommit statements that have presented this
// lock. A test can assert with it that neither the wrapper nor the context was forgotten.
func (l *Lock) FencedTransactions() int { return int(l.presentations.Load()) }

// withLock adds a lock that permits writes to a copy of a set.
func withLock(locks []*Lock, lock *Lock) []*Lock {
	if !permitsWrites(lock.grants) || slices.Contains(locks, lock) {
		return locks
	}
	return append(slices.Clip(locks), lock)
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
	lent := loanOf(ctx).locks
	if len(lent) == 0 && request.Owner == "" {
		return nil
	}
	c.step(func(session.Time) {
		for lock := range c.lingering {
			earlier := lock.request
			isSame := earlier.Kind == request.Kind && slices.Equal(earlier.Wants, request.Wants)
			isOwn := earlier.Owner == request.Owner && (request.Owner != "" || slices.Contains(lent, lock))
			if isSame && isOwn {
				delete(c.lingering, lock)
				found, lock.unlocked = lock, false
				return
			}
		}
	})
	return found
}
