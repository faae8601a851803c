// The block of WithLock, and the rule for work that outlives it.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"lockd.invalid/lockd/internal/session"
)

// A block is one call of a function that holds a lock.
type block struct{ state atomic.Int32 }

// The states of a block.
const (
	blockRuns = iota
	blockEnded
	blockFailed // by an error, a panic or runtime.Goexit
)

// lapseWarning limits the warning about work that outlives its block to one for each process.
var lapseWarning sync.Once

// WithLock acquires a lock, calls work with a context that has it, and unlocks. It returns the
// error of work, or else that of [Lock.Unlock]. For either, [OutcomeOf] covers all fenced work
// under the lock, so test the error of work with [errors.Is] or [errors.As].
//
// Only the statements that get this context, on a wrapped pool, are fenced: see [NewConnector].
//
// The lock covers the call of work. If a goroutine uses the context after work has returned nil, a
// wrapped pool runs its statements without the lock, so they are not fenced. They are refused if
// work has failed, if the lock was lost, or if the goroutine got the lock from [Lock.Lend].
// A loss does not cancel that context; it cancels [Lock.Context].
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
	return lock.runBlock(ctx, work)
}

// runBlock calls work, and records whether it has succeeded. The caller unlocks only afterwards.
// Otherwise a goroutine's statement could find the lock released and the block still running, and
// would be refused.
func (l *Lock) runBlock(ctx context.Context, work func(context.Context, *Lock) error) (err error) {
	b, ending := new(block), int32(blockFailed)
	defer func() { b.state.Store(ending) }()
	if err = work(lend(ctx, lentLock{l, b}), l); err == nil {
		ending = blockEnded
	}
	return err
}

func (e lentLock) isFromBlockThat(state int32) bool {
	return e.block != nil && e.block.state.Load() == state
}

// hasLapsed reports whether the lock's block has ended normally, without a loss. Work that has
// inherited such a lock runs without it.
func (e lentLock) hasLapsed() (hasLapsed bool) {
	if l := e.lock; e.isFromBlockThat(blockEnded) {
		l.client.step(func(session.Time) {
			hasLapsed = l.loss() == nil && !errors.Is(l.ended, ErrClosed)
		})
	}
	return hasLapsed
}

// keepIn adds the lock to a transaction's scope, unless it has lapsed.
func (e lentLock) keepIn(s *scope) (isKept bool, err error) {
	if !e.hasLapsed() {
		if err = s.keep(e.lock); err == nil {
			return true, nil
		} else if !e.hasLapsed() { // the block may have ended since the first check
			return false, e.refusal(err)
		}
	}
	e.warnOfLapse()
	return false, nil
}

// refusal adds to ErrUnlocked the reason why inherited work is refused instead of running without
// the lock: the lock was lost, or its block failed.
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
