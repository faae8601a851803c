// Decides which locks join a wrapped connection's transaction, presents their tickets, and keeps
// the locks until that transaction ends.

package lockd

import (
	"context"
	"database/sql/driver"
	"errors"
)

// anyWork stands for the statements to come, and is never sent.
const anyWork = "SELECT"

// fenceIfOpen presents the tickets that a statement will need, if a transaction is open.
func (c *wrappedConn) fenceIfOpen(ctx context.Context, text string) (err error) {
	s := &statement{conn: c, ctx: ctx, text: text}
	defer func() {
		if err != nil {
			err = s.refuse(err)
		} else {
			c.settle(ctx)
		}
	}()
	err = errInterrupted
	if err := s.admit(); err != nil || c.scope == nil || !s.kind.NeedsTickets() || !c.phase.isOpen() {
		return err
	}
	return s.present()
}

// expose implements [DriverConn].
func (c *wrappedConn) expose(ctx context.Context) (driver.Conn, error) {
	if !c.passes(ctx, anyWork) {
		if err := c.fenceIfOpen(ctx, anyWork); err != nil {
			return nil, err
		} else if !c.phase.isOpen() && !c.passes(ctx, anyWork) {
			return nil, c.explain(ctx, errorf(ErrInvalid, "the driver's own connection is fenced only "+
				"in a transaction: call BeginTx on the sql.Conn first; %s", leaveTheLocks))
		}
	}
	c.phase = c.phase.doubted()
	return c.inner, nil
}

// join keeps the context's locks until the transaction ends, and fails if any of its locks is gone.
// The scope stays nil if no lock applies.
func (c *wrappedConn) join(ctx context.Context) (added []*Lock, err error) {
	for _, lent := range c.lentBy(ctx) {
		s := c.scope
		if s == nil {
			s = new(scope)
		}
		if !s.has(lent.lock) {
			if isKept, err := lent.keepIn(s); err != nil {
				return added, err
			} else if !isKept {
				continue
			}
			c.scope, added = s, append(added, lent.lock)
		}
		if c.phase.isOpen() {
			lent.lock.hasJoined.Store(true)
		}
	}
	if c.scope == nil {
		return nil, nil
	}
	return added, c.scope.lost()
}

// drop removes the locks that join has added for a statement, and ends the scope if none is left.
func (c *wrappedConn) drop(added []*Lock) {
	if c.scope != nil {
		c.scope.drop(added...)
		if len(c.scope.currentLocks()) == 0 {
			c.letGo(RolledBack)
		}
	}
}

// refresh asks the server if the phase is in doubt.
func (c *wrappedConn) refresh(ctx context.Context) error {
	if c.phase.isInDoubt() {
		return c.server.refresh(ctx)
	}
	return nil
}

func (c *wrappedConn) present(ctx context.Context, sparesSnapshot bool) error {
	if tickets := c.scope.tickets(); tickets != c.tickets {
		c.tickets = ""
		if err := c.server.present(ctx, tickets, sparesSnapshot); err != nil {
			return c.scope.noteAnswer(err)
		}
		c.tickets = tickets
	}
	if sparesSnapshot {
		return c.scope.noteAnswer(nil)
	}
	return c.scope.noteAnswer(c.server.verify(ctx))
}

// settle lets the locks go if no transaction remains after a statement.
func (c *wrappedConn) settle(ctx context.Context) {
	if c.scope == nil || c.hasTx || c.phase == alone {
		return
	}
	err := errInterrupted
	defer func() {
		if err != nil && errorCode(err) != inFailedTransaction {
			c.Close()
		} else if !c.phase.isOpen() {
			c.letGo(RolledBack)
		}
	}()
	if c.condition == closed {
		return
	} else if c.phase.isInDoubt() {
		var cancel func()
		ctx, cancel = forCleanup(ctx)
		defer cancel()
	}
	err = c.refresh(ctx)
}

func (c *wrappedConn) letGo(outcome Outcome) {
	if outcome = max(outcome, c.earlier); outcome == Committed && !c.hasWritten {
		// Reads must not keep the caller from repeating its work. Their announced commit makes the
		// lock's outcome unknown until a write commits.
		outcome = RolledBack
	}
	if c.scope != nil {
		c.scope.letGo(outcome)
	}
	c.scope, c.tickets, c.earlier, c.hasWritten = nil, "", RolledBack, false
}

// cleanUp sends a statement that ends the tickets. If it fails, nobody else may get the connection.
func (c *wrappedConn) cleanUp(ctx context.Context, statement string) {
	if c.condition == closed {
		return
	}
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	err := errInterrupted
	defer func() {
		if err != nil {
			c.closeInner()
		}
	}()
	_, err = driverExec(ctx, c.inner, statement)
}

// retireIfLost retires the connection if err is the loss of a lock. A test connector keeps its
// connections, because a database in memory ends with them.
func (c *wrappedConn) retireIfLost(err error) {
	if errors.Is(err, ErrLost) && c.condition == reusable && !c.connector.isForTests {
		c.condition = retired
	}
}

// A wrappedTx is a transaction that the application has begun on a wrapped connection.
type wrappedTx struct {
	ctx   context.Context
	conn  *wrappedConn
	inner driver.Tx
}

func (t wrappedTx) Commit() error {
	c, outcome := t.conn, RolledBack
	defer func() { c.endTx(outcome) }()
	if c.scope == nil {
		return t.inner.Commit()
	}
	if lost := c.scope.lost(); lost != nil {
		t.inner.Rollback()
		return c.explain(t.ctx, lost)
	}
	c.scope.announceCommit()
	err := t.inner.Commit()
	ended := endingOfCommit(err)
	if outcome = ended.outcome; outcome == Unknown {
		err = ended.err
	}
	return c.explain(t.ctx, err)
}

func (t wrappedTx) Rollback() error {
	defer t.conn.endTx(RolledBack)
	return t.inner.Rollback()
}

func (c *wrappedConn) endTx(outcome Outcome) {
	c.letGo(outcome)
	c.transactionState = transactionState{}
}
