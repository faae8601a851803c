// Decides when a wrapped connection presents tickets, and how long it keeps their locks.
//
// Keywords only tell that a statement may have begun or ended a transaction. The server is then
// asked, and only if a lock uses the connection.

package lockd

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strings"

	"lockd.invalid/lockd/internal/sqltext"
)

const leaveTheLocks = "for work that needs no fence, use the context of lockd.WithoutLocks"

// pastTransaction identifies the FN005 for a MySQL text that the gateway did not forward.
const pastTransaction = "continues after the end of the transaction"

var errMixed = errorf(ErrInvalid, "a text that continues beyond its transaction cannot be fenced: "+
	"send its statements one by one; %s", leaveTheLocks)

var errRowsOpen = errorf(ErrInvalid, "the connection is still reading rows: close them first")

// A transactionState describes a connection's current transaction or autocommit statement.
type transactionState struct {
	scope      *scope  // nil while no lock has joined
	tickets    string  // the tickets that the server's transaction has
	earlier    Outcome // of the statements that may have committed before the scope's end
	hasWritten bool

	hasTx    bool // the application has a *sql.Tx, which keeps the scope until it ends
	level    driver.IsolationLevel
	isOpen   bool // the server has a transaction of the application
	isUnsure bool // isOpen and tickets may be out of date
	isAlone  bool // an autocommit statement is in progress

	isFenced      bool // Fenced began the transaction, and promises that all of it commits or none
	mayRollBack   bool // the last statement failed or was a ROLLBACK
	hasRolledBack bool // such a statement has ended the transaction
}

// passes reports whether a statement concerns no lock, and goes straight to the driver.
func (c *wrappedConn) passes(ctx context.Context, text string) bool {
	if c.scope != nil || len(c.locksOf(ctx)) > 0 {
		return false
	}
	// The server may be unknown, and the rules for MySQL are the more cautious ones.
	c.isUnsure = c.isUnsure || c.isOpen || !sqltext.OfMySQL(text).KeepsTransaction()
	return true
}

func (c *wrappedConn) locksOf(ctx context.Context) []*Lock {
	lent := loanOf(ctx)
	if lent.hasLeft {
		return lent.locks
	}
	return slices.Concat(c.connector.locks, lent.locks)
}

// enter fences the next statement. The caller must pass the statement's final error through leave.
func (c *wrappedConn) enter(ctx context.Context, text string) (leave func(error) error, err error) {
	if c.isAlone {
		return nil, errRowsOpen
	}
	if sqltext.OfMySQL(text) == sqltext.Rollback && c.scope == nil {
		c.isUnsure = true
		return func(err error) error { return err }, nil
	}
	kind, added, err := c.admit(ctx, text)
	isAlone := err == nil && kind.NeedsTickets() && !c.isOpen
	if isAlone {
		err = c.server.beginAlone(ctx)
	}
	if err == nil && kind.NeedsTickets() {
		err = c.present(ctx, kind == sqltext.LockTable)
	}
	if err != nil {
		if isAlone {
			c.tickets = ""
			c.server.endAlone(ctx, kind, err)
		} else if kind == sqltext.Commit && c.scope != nil && c.scope.lost() != nil {
			c.cleanUp(ctx, "ROLLBACK") // a failed COMMIT ends its transaction
			c.isUnsure = true
		}
		return nil, c.refuse(ctx, err, added)
	}
	mayCommit := isAlone || kind == sqltext.MayCommit || kind == sqltext.Commit
	if mayCommit {
		c.scope.announceCommit()
	}
	c.isAlone = isAlone
	return func(err error) error {
		c.hasWritten = c.hasWritten || (err == nil && sqltext.IsWrite(text))
		return c.leave(ctx, kind, mayCommit, err)
	}, nil
}

// leave records the result of a statement, and returns the error for its caller.
func (c *wrappedConn) leave(
	ctx context.Context, kind sqltext.Kind, mayCommit bool, err error,
) error {
	c.mayRollBack = err != nil || kind == sqltext.Rollback
	c.isUnsure = c.isUnsure || c.server.unsettles(kind, err)
	if c.isAlone {
		c.isAlone, c.tickets, err = false, "", c.server.endAlone(ctx, kind, err)
	}
	switch {
	case !mayCommit:
	case err == nil && (!c.isOpen || kind == sqltext.Commit):
		c.earlier = max(c.earlier, Committed)
	case kind != sqltext.Work || !notCommitted.MatchString(errorCode(err)):
		c.earlier = Unknown
	}
	defer c.settle(ctx)
	return c.explain(ctx, err)
}

// fenceIfOpen presents the tickets that a statement will need, if a transaction is open.
func (c *wrappedConn) fenceIfOpen(ctx context.Context, text string) error {
	kind, added, err := c.admit(ctx, text)
	if err == nil && kind.NeedsTickets() && c.isOpen {
		err = c.present(ctx, kind == sqltext.LockTable)
	}
	if err != nil {
		return c.refuse(ctx, err, added)
	}
	c.settle(ctx)
	return nil
}

// expose implements [DriverConn].
func (c *wrappedConn) expose(ctx context.Context) (driver.Conn, error) {
	if !c.passes(ctx, anyWork) {
		if err := c.fenceIfOpen(ctx, anyWork); err != nil {
			return nil, err
		} else if !c.isOpen {
			return nil, c.explain(ctx, errorf(ErrInvalid, "the driver's own connection is fenced only "+
				"in a transaction: call BeginTx on the sql.Conn first; %s", leaveTheLocks))
		}
	}
	c.isUnsure = true
	return c.inner, nil
}

// admit checks that a statement may run, and returns the locks that have joined with it.
func (c *wrappedConn) admit(
	ctx context.Context, text string,
) (kind sqltext.Kind, added []*Lock, err error) {
	if c.isBroken {
		return kind, nil, driver.ErrBadConn
	}
	if c.server == nil {
		if c.server, err = identify(ctx, c); err != nil {
			return kind, nil, err
		}
	}
	switch kind = c.server.classify(text); kind {
	case sqltext.Rollback:
		return kind, nil, nil
	case sqltext.Mixed:
		return kind, nil, errMixed
	}
	if added, err = c.join(ctx); err == nil && kind != sqltext.Commit {
		err = c.refresh(ctx)
	}
	return kind, added, err
}

// join keeps the context's locks until the transaction ends, and fails if any of its locks is gone.
func (c *wrappedConn) join(ctx context.Context) (added []*Lock, err error) {
	for _, lock := range c.locksOf(ctx) {
		if c.scope == nil {
			c.scope = new(scope)
		}
		if !slices.Contains(c.scope.currentLocks(), lock) {
			if err := c.scope.keep(lock); err != nil {
				return added, err
			}
			added = append(added, lock)
		}
		if c.isOpen {
			lock.hasJoined.Store(true)
		}
	}
	if c.scope == nil {
		return nil, nil
	}
	return added, c.scope.lost()
}

// refresh brings isOpen and tickets up to date.
func (c *wrappedConn) refresh(ctx context.Context) error {
	if c.isUnsure {
		wasOpen := c.isOpen
		if err := c.server.refresh(ctx); err != nil {
			return err
		}
		c.hasRolledBack = c.hasRolledBack || (wasOpen && !c.isOpen && c.mayRollBack)
	}
	if c.isFenced && c.hasRolledBack {
		return errServerRollback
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

// refuse returns the error of a statement that was not sent. Its locks leave the transaction again.
func (c *wrappedConn) refuse(ctx context.Context, err error, added []*Lock) error {
	err = c.explain(ctx, err)
	if c.scope != nil {
		c.scope.drop(added...)
		if len(c.scope.currentLocks()) == 0 {
			c.letGo(RolledBack)
		}
	}
	c.settle(ctx)
	return err
}

// settle lets the locks go if no transaction remains after a statement.
func (c *wrappedConn) settle(ctx context.Context) {
	if c.scope == nil || c.hasTx || c.isAlone {
		return
	}
	if c.isUnsure {
		ctx, cancel := forCleanup(ctx)
		defer cancel()
		if err := c.refresh(ctx); err != nil && errorCode(err) != inFailedTransaction {
			c.Close()
		}
	}
	if !c.isOpen {
		c.letGo(RolledBack)
	}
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
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	if _, err := driverExec(ctx, c.inner, statement); err != nil && !c.isBroken {
		c.isBroken = true
		c.inner.Close()
	}
}

// explain adds the cause, the remedy and the outcome to an error that a lock has caused. It returns
// every other error unchanged, because callers assert the driver's type.
func (c *wrappedConn) explain(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	locks, code, refusal := c.locksOf(ctx), errorCode(err), RefusalOf(err)
	is := func(target error) bool { return errors.Is(err, target) }
	isGone := func() bool { return is(ErrLost) || is(ErrUnlocked) || is(ErrClosed) }
	isOwn := is(ErrInvalid) || is(ErrNoGateway)
	if c.scope != nil {
		locks = slices.Concat(locks, c.scope.currentLocks())
		if !isOwn && !isGone() && (code == "" || refusal != nil || slices.Contains(maybeFenced, code)) {
			err = c.scope.addCause(ctx, err, code == "")
		}
	}
	switch {
	case refusal == ErrMisplacedTicket && c.isOpen && strings.Contains(err.Error(), "snapshot"):
		err = fmt.Errorf("%w; a transaction's snapshot may lack the previous holder's writes, so take "+
			"the lock before the transaction, or use READ COMMITTED", err)
	case isGone():
		err = fmt.Errorf("%w; use lockd.WithoutLocks only to record the failure or for unrelated work",
			err)
	case refusal == ErrMisplacedTicket && strings.Contains(err.Error(), pastTransaction):
		err = fmt.Errorf("this text did not run, because it spans transactions: send its statements "+
			"one by one, or in a transaction without DDL or COMMIT; %s; cause: %w", leaveTheLocks, err)
	case refusal == ErrMisplacedTicket:
		err = fmt.Errorf("%w; %s", err, leaveTheLocks)
	case !isOwn && refusal == nil && !is(ErrCommitUnknown):
		return err
	}
	return afterWork(err, outcomeUnder(locks...))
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
