// Reads a statement's context on a wrapped pool: whether the statement runs under locks, runs
// without them, or is refused. Nothing here calls the driver.

package lockd

import (
	"context"
	"log/slog"
	"regexp"
	"slices"
	"sync"

	"lockd.invalid/lockd/internal/sqltext"
)

// noLockWarning limits the log of [ErrNoLock] to one entry for each process. Libraries often drop
// or reword the errors of their own statements.
var noLockWarning sync.Once

// healthCheck matches a query that reads no data, and so needs no lock.
var healthCheck = regexp.MustCompile(`(?i)^\s*select\s+1\s*(;\s*)?$`)

// passes reports whether a statement may run without a ticket, and goes straight to the driver.
func (c *wrappedConn) passes(ctx context.Context, text string) bool {
	isChecked := func(lent lentLock) bool { return !lent.isSkipped() }
	if c.condition == closed || c.scope != nil || slices.ContainsFunc(c.lentBy(ctx), isChecked) {
		return false
	}
	if !healthCheck.MatchString(text) && (c.hasNothing(ctx) || c.checkEndedBlocks(ctx) != nil) {
		return false
	}
	// The server may be unknown, and the rules for MySQL are the more cautious ones.
	if c.phase != idle || !sqltext.OfMySQL(text).KeepsTransaction() {
		c.phase = c.phase.doubted()
	}
	return true
}

// hasNothing reports whether a statement has neither a lock nor permission to run without one.
func (c *wrappedConn) hasNothing(ctx context.Context) bool {
	return c.scope == nil && len(c.lentBy(ctx)) == 0 && !c.allowsUnfenced(ctx)
}

func (c *wrappedConn) allowsUnfenced(ctx context.Context) bool {
	return c.connector.isLax || loanOf(ctx).isMarked
}

// checkEndedBlocks refuses work that has outlived a block, unless the block stood directly inside
// [WithoutLocks] or its lock has joined the transaction. It must follow join, which skips the locks
// of ended blocks: a block may end between the two calls.
func (c *wrappedConn) checkEndedBlocks(ctx context.Context) error {
	for _, lent := range c.lentBy(ctx) {
		switch {
		case !lent.isFromBlockThat(blockEnded):
		case c.scope != nil && c.scope.has(lent.lock):
		case !lent.block.isOutermost || !c.allowsUnfenced(ctx):
			return noLock("the block of lock %q has ended. Wait for this work inside the block, or "+
				"pass it lock.Lend(ctx) of a lock that stays held", lent.lock.Name())
		case !lent.isShared():
			lent.warnOfLapse()
		}
	}
	return nil
}

// lentBy returns the locks of [Lock.LendTo], and then those of the context.
func (c *wrappedConn) lentBy(ctx context.Context) []lentLock {
	lent := loanOf(ctx)
	if len(c.connector.locks) == 0 {
		return lent.locks
	}
	own := slices.DeleteFunc(slices.Clone(c.connector.locks), lent.hasLeft)
	return append(own, lent.locks...)
}

// locksOf returns the locks that would fence a statement which started now with this context.
func (c *wrappedConn) locksOf(ctx context.Context) (locks []*Lock) {
	for _, lent := range c.lentBy(ctx) {
		if !lent.isShared() && !lent.hasEndedNormally() {
			locks = append(locks, lent.lock)
		}
	}
	return locks
}

// noLock builds an [ErrNoLock] from its cause and its first remedy.
func noLock(format string, arguments ...any) error {
	const unfenced = ". If the work needs no lock, pass it lockd.WithoutLocks(ctx). " +
		"Under `lockd lock --login`, open the pool with lockd.Strict(false)"
	return withOutcome(errorf(ErrNoLock, format+unfenced, arguments...), Unknown)
}

func logNoLock(err error) {
	// The handler may use the pool, whose connection is busy.
	noLockWarning.Do(func() { go slog.Warn("lockd: refused a statement (logged once)", "error", err) })
}
