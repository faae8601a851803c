// Binds locks to contexts, from which a wrapped pool reads them.

package lockd

import (
	"context"
	"slices"

	"lockd.invalid/lockd/internal/session"
)

// loanKey is the context key of a loan.
type loanKey struct{}

// A loan is the locks of a context.
type loan struct {
	locks []lentLock
	// isMarked reports that the context derives from one of [WithoutLocks].
	isMarked bool
	left     []lentLock // the locks that WithoutLocks has removed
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
// not end with the lock. A shared lock lets statements run, but does not fence them.
func (l *Lock) Lend(ctx context.Context) context.Context { return lend(ctx, lentLock{lock: l}) }

func lend(ctx context.Context, added lentLock) context.Context {
	lent := loanOf(ctx)
	lent.locks = withLock(lent.locks, added)
	return context.WithValue(ctx, loanKey{}, lent)
}

// WithoutLocks returns a context whose work a wrapped pool runs unfenced. Use it once at a
// service's entry points, such as [net/http.Server.BaseContext], and under a lock for recording a
// failure or for unrelated background work. A lock that is taken inside it fences as usual, and a
// transaction that a lock has joined stays fenced. With this context, [FencedPgx] begins a
// transaction of its own.
//
// If ctx has a lock, it may have ended with that lock, so the result is never cancelled, like that
// of [context.WithoutCancel]. Otherwise the result ends with ctx.
func WithoutLocks(ctx context.Context) context.Context {
	left := loanOf(ctx).left
	if locks := loanOf(ctx).locks; len(locks) > 0 {
		ctx, left = context.WithValue(context.WithoutCancel(ctx), transactionKey{}, nil), locks
	}
	return context.WithValue(ctx, loanKey{}, loan{isMarked: true, left: left})
}

// FencedTransactions counts the SQL transactions and autocommit statements that have presented this
// lock. A test can assert with it that neither the wrapper nor the context was forgotten.
func (l *Lock) FencedTransactions() int { return int(l.presentations.Load()) }

// withLock adds a lock to a copy of a set. It removes each ended lock whose grants are all held
// again, so that a job can start its next run from its own context.
func withLock(locks []lentLock, added lentLock) []lentLock {
	held, hasEnded := slices.Clone(added.lock.grants), make([]bool, len(locks))
	for i, lent := range locks {
		l := lent.lock
		l.client.step(func(session.Time) { hasEnded[i] = l.checkUsable() != nil })
		if !hasEnded[i] {
			held = append(held, l.grants...)
		}
	}
	var result []lentLock
	for i, lent := range locks {
		isMissing := func(old Grant) bool {
			replaces := func(g Grant) bool { return g.Name == old.Name && (old.Shared || !g.Shared) }
			// Of a set that permits writes, only the exclusive grants count.
			return (!old.Shared || lent.isShared()) && !slices.ContainsFunc(held, replaces)
		}
		isReplaced := hasEnded[i] && !slices.ContainsFunc(lent.lock.grants, isMissing)
		if lent.lock != added.lock && !isReplaced {
			result = append(result, lent)
		}
	}
	return append(result, added)
}

func (e lentLock) isShared() bool { return !permitsWrites(e.lock.grants) }

// hasLeft reports whether [WithoutLocks] has removed a lock from the context.
func (n loan) hasLeft(e lentLock) bool {
	return slices.ContainsFunc(n.left, func(left lentLock) bool { return left.lock == e.lock })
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
// caller: unrelated goroutines may share every other context. The lock gets the request's limit. A
// lock whose limit has passed is never found, because each step first ends such locks.
func (c *Client) retake(ctx context.Context, request *acquisition) (found *Lock) {
	lent := loanOf(ctx)
	if len(lent.locks) == 0 && request.Owner == "" {
		return nil
	}
	c.step(func(now session.Time) {
		for lock := range c.lingering {
			earlier := lock.request
			isSame := earlier.Kind == request.Kind && slices.Equal(earlier.Wants, request.Wants)
			_, isLent := lent.find(lock)
			isOwn := earlier.Owner == request.Owner && (request.Owner != "" || isLent)
			if isSame && isOwn {
				delete(c.lingering, lock)
				found, lock.unlocked = lock, false
				lock.stopReminder()
				lock.setLimit(now, request.atMost)
				return
			}
		}
	})
	return found
}
