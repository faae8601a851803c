// The block of WithLock, and the rule for work that outlives it.

package lockd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"lockd.invalid/lockd/internal/session"
)

// A block is one call of a function that holds a lock.
type block struct {
	state atomic.Int32
	// isOutermost reports that the block began under no other lock. Inside [WithoutLocks], work that
	// outlives the normal end of such a block runs unfenced.
	isOutermost bool
}

// The states of a block.
const (
	blockRuns = iota
	blockEnded
	blockFailed // by an error, a panic or runtime.Goexit
)

// lapseWarning limits the warning about work that outlives its block to one for each process.
var lapseWarning sync.Once

// WithLock acquires a lock, calls work with a context that has it, and unlocks. It returns the
// error of work together with any loss, or else the error of [Lock.Unlock]. [OutcomeOf] covers all
// fenced work under the lock, so test the error of work with [errors.Is] or [errors.As].
//
// A wrapped pool fences the statements that get this context: see [NewConnector].
//
// The lock covers the call of work, and a wrapped pool refuses a goroutine that uses the context
// later. There is one exception. If ctx is from [WithoutLocks] and under no other lock, and work
// has returned nil without a loss, the goroutine's statements run and are not fenced. Give the
// goroutine the context of [Lock.Lend] to have them refused.
//
// A loss does not cancel that context; it cancels [Lock.Context].
func (c *Client) WithLock(
	ctx context.Context, name string, work func(context.Context, *Lock) error, options ...Option,
) (err error) {
	lock, err := c.Lock(ctx, name, options...)
	if err != nil {
		return err
	}
	defer func() {
		unlocked := lock.unlockAfterWork(ctx)
		err = cmp.Or(lock.addLoss(err), unlocked)
		if outcome := outcomeUnder(lock); outcome != RolledBack || lock.hasWork.Load() {
			err = afterWork(err, outcome)
		} else {
			err = withoutEvidence(err)
		}
	}()
	return lock.runBlock(ctx, work)
}

// addLoss adds the lock's loss to an error of its work. An unconfirmed commit must not become an
// ErrLost, whose handlers repeat the work.
func (l *Lock) addLoss(err error) error {
	var loss error
	l.client.step(func(session.Time) { loss = l.loss() })
	if err == nil || loss == nil || errors.Is(err, ErrLost) || errors.Is(err, ErrCommitUnknown) {
		return err
	}
	return fmt.Errorf("%w; %w", err, loss)
}

// runBlock calls work, and records whether it has succeeded. The caller unlocks only afterwards.
// Otherwise a goroutine's statement could find the lock released and the block still running, and
// would be refused.
func (l *Lock) runBlock(ctx context.Context, work func(context.Context, *Lock) error) (err error) {
	encloses := func(e lentLock) bool { return !e.hasEndedNormally() || !e.block.isOutermost }
	b := &block{isOutermost: !slices.ContainsFunc(loanOf(ctx).locks, encloses)}
	ending := int32(blockFailed)
	defer func() { b.state.Store(ending) }()
	if err = work(lend(ctx, lentLock{l, b}), l); err == nil {
		ending = blockEnded
	}
	return err
}

func (e lentLock) isFromBlockThat(state int32) bool {
	return e.block != nil && e.block.state.Load() == state
}

// hasEndedNormally reports whether the lock's block has returned nil, without a loss.
func (e lentLock) hasEndedNormally() (isNormal bool) {
	if l := e.lock; e.isFromBlockThat(blockEnded) {
		l.client.step(func(session.Time) {
			isNormal = l.loss() == nil && !errors.Is(l.ended, ErrClosed)
		})
	}
	return isNormal
}

// isSkipped reports whether the lock neither has a ticket for a statement nor reports a failure.
func (e lentLock) isSkipped() bool {
	return e.hasEndedNormally() || (e.isShared() && e.checkShared() == nil)
}

// checkShared returns the error of a shared lock that has ended. Its work was never fenced, so the
// outcome is unknown.
func (e lentLock) checkShared() (err error) {
	e.lock.client.step(func(session.Time) { err = e.lock.checkUsable() })
	return withOutcome(err, Unknown)
}

// keepIn adds the lock to a transaction's scope, unless it is shared or its block has ended
// normally.
func (e lentLock) keepIn(s *scope) (isKept bool, err error) {
	switch {
	case e.hasEndedNormally():
		return false, nil
	case e.isShared():
		err = e.checkShared()
	default:
		err = s.keep(e.lock)
		isKept = err == nil
	}
	if err == nil || e.hasEndedNormally() { // the block may have ended since the first check
		return isKept, nil
	}
	return false, e.refusal(err)
}

// refusal adds to ErrUnlocked the reason why inherited work is refused: the lock was lost, or its
// block failed.
func (e lentLock) refusal(err error) error {
	if e.block == nil || !errors.Is(err, ErrUnlocked) {
		return err
	}
	var loss error
	e.lock.client.step(func(session.Time) { loss = e.lock.loss() })
	if loss != nil { // only the release has found it
		return fmt.Errorf("%w: %w", err, loss)
	} else if e.isFromBlockThat(blockFailed) {
		const text = "lock %q: its block failed before this work started: %w"
		return fmt.Errorf(text, e.lock.Name(), err)
	}
	return err
}

func (e lentLock) warnOfLapse() {
	const text = "lockd: lock %q: a statement started after the lock's block had ended, so it runs " +
		"without that lock and is not fenced. If it belongs to the job, wait for it in the block, " +
		"or give it the lock with Lock.Lend. This is logged once."
	lapseWarning.Do(func() { e.lock.client.warn(fmt.Sprintf(text, e.lock.Name())) })
}
