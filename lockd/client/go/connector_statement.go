// One statement on a wrapped connection, from its tickets to its result.

package lockd

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"

	"lockd.invalid/lockd/internal/sqltext"
)

// errInterrupted stands for the result of a call that ended in a panic or runtime.Goexit.
var errInterrupted = errors.New("lockd: the driver has panicked")

var errRowsOpen = errorf(ErrInvalid, "the connection is still reading rows: close them first")

// A statement must get exactly one call of finish, also after a panic.
type statement struct {
	conn  *wrappedConn
	ctx   context.Context
	text  string
	kind  sqltext.Kind
	stage stage
	added []*Lock // the locks that have joined the transaction with this statement

	// isAlone reports that this is an autocommit statement whose tickets endAlone still has to end.
	isAlone bool
	// resumes is the phase to which the connection returns after this autocommit statement.
	resumes phase
}

// A stage is the progress of a statement, which decides what finish has to undo or record.
type stage int

const (
	untouched stage = iota // no lock concerns the statement
	fencing                // its locks may have joined, but it was not sent
	sent
)

// run fences the statement and calls send, which passes it to the driver.
func (s *statement) run(send func() error) error {
	c := s.conn
	switch {
	case c.condition == closed:
		return driver.ErrBadConn
	case c.phase == alone:
		return errRowsOpen
	case c.scope != nil || sqltext.OfMySQL(s.text) != sqltext.Rollback:
		if err := s.admit(); err != nil {
			return err
		}
	}
	if c.scope == nil { // the statement needs no ticket, or the caller's block has just ended
		s.stage, c.phase = untouched, c.phase.doubted()
		return send()
	}
	if s.kind.NeedsTickets() {
		s.isAlone = !c.phase.isOpen()
		if err := s.present(); err != nil {
			return err
		}
	}
	if s.stage = sent; s.isAlone {
		s.resumes, c.phase = c.phase, alone
	}
	if s.mayCommit() {
		c.scope.announceCommit()
	}
	return send()
}

// admit checks that the statement may run, and lets the locks of its context join.
func (s *statement) admit() (err error) {
	c := s.conn
	if s.stage = fencing; c.condition == closed {
		return driver.ErrBadConn
	}
	if c.server == nil {
		if c.server, err = identify(s.ctx, c); err != nil {
			return err
		}
	}
	s.kind = c.server.classify(s.text)
	switch hasNothing := c.hasNothing(s.ctx); {
	case hasNothing && (s.kind.NeedsTickets() || s.kind == sqltext.Mixed):
		return noLock("pass the context of WithLock, or lock.Lend(ctx), to a method such as ExecContext")
	case hasNothing || s.kind == sqltext.Rollback:
		return nil
	case s.kind == sqltext.Mixed:
		return cmp.Or(c.checkEndedBlocks(s.ctx), errMixed)
	}
	if s.added, err = c.join(s.ctx); err != nil || s.kind == sqltext.Commit {
		return err
	}
	if err := c.checkEndedBlocks(s.ctx); err != nil {
		return err
	}
	return c.refresh(s.ctx)
}

func (s *statement) present() error {
	if s.isAlone {
		if err := s.conn.server.beginAlone(s.ctx); err != nil {
			return err
		}
	}
	return s.conn.present(s.ctx, s.kind == sqltext.LockTable)
}

func (s *statement) mayCommit() bool {
	return s.isAlone || s.kind == sqltext.MayCommit || s.kind == sqltext.Commit
}

// finish records the statement's final error, and returns the error for its caller.
func (s *statement) finish(err error) error {
	switch s.stage {
	case fencing:
		return s.refuse(err)
	case sent:
		return s.record(err)
	}
	return err
}

// refuse returns the error of a statement that was not sent. Its locks leave the transaction again.
func (s *statement) refuse(err error) error {
	c := s.conn
	defer c.settle(s.ctx)
	defer c.drop(s.added)
	if s.isAlone {
		s.endAlone(err)
	} else if s.kind == sqltext.Commit && c.scope != nil && c.scope.lost() != nil {
		c.phase = c.phase.doubted()
		c.cleanUp(s.ctx, "ROLLBACK") // a failed COMMIT ends its transaction
	}
	if c.phase.isOpen() {
		return c.explainWith(s.ctx, err, c.cannotJoin)
	}
	return c.explain(s.ctx, err)
}

func (s *statement) record(err error) error {
	c := s.conn
	defer c.settle(s.ctx)
	if c.phase == alone {
		c.phase = s.resumes
	}
	if c.server.unsettles(s.kind, err) {
		c.phase = c.phase.doubted()
	}
	c.hasWritten = c.hasWritten || (err == nil && sqltext.IsWrite(s.text))
	if s.isAlone {
		err = s.endAlone(err)
	}
	switch {
	case !s.mayCommit():
	case err == nil && (!c.phase.isOpen() || s.kind == sqltext.Commit):
		c.earlier = max(c.earlier, Committed)
	case s.kind != sqltext.Work || !notCommitted.MatchString(errorCode(err)):
		c.earlier = Unknown
	}
	// If the gateway answers a MySQL text of several statements with FN005, none of them has run.
	if _, isMySQL := c.server.(*mysqlServer); isMySQL && sqltext.MayHaveSeveral(s.text) {
		return c.explainWith(s.ctx, err, didNotRun)
	}
	return c.explain(s.ctx, err)
}

// endAlone ends the tickets of an autocommit statement, even if the driver panics meanwhile.
func (s *statement) endAlone(failed error) (err error) {
	c, hasReturned := s.conn, false
	c.tickets = ""
	defer func() {
		if !hasReturned {
			c.earlier = Unknown
			c.server.endAlone(s.ctx, s.kind, cmp.Or(failed, errInterrupted))
		}
	}()
	err, hasReturned = c.server.endAlone(s.ctx, s.kind, failed), true
	return err
}
