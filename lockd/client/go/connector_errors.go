// The causes, remedies and outcomes in the errors of a wrapped pool. The gateway's refusals are
// told apart by their code and by the step that got them, never by their wording.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

const (
	leaveTheLocks = "for work that needs no fence, use the context of lockd.WithoutLocks"
	useALogin     = "run it on a connection that logs in with lock.Login(url), " +
		"or without the lock's protection under lockd.WithoutLocks"
)

var errMixed = errorf(ErrInvalid, "a wrapped pool cannot fence a text that spans transactions: "+
	"send its statements one by one, or %s", useALogin)

// explain adds the cause, the remedy and the outcome to an error that a lock has caused. It returns
// every other error unchanged, because callers assert the driver's type.
func (c *wrappedConn) explain(ctx context.Context, err error) error {
	return c.explainWith(ctx, err, func(err error) error {
		return fmt.Errorf("%w; %s", err, leaveTheLocks)
	})
}

// explainWith is explain with the remedy for [ErrMisplacedTicket], which has many causes.
func (c *wrappedConn) explainWith(ctx context.Context, err error, remedy func(error) error) error {
	if err == nil {
		return nil
	} else if errors.Is(err, ErrNoLock) {
		logNoLock(err)
		return err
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
	c.retireIfLost(err)
	switch {
	case isGone():
		err = fmt.Errorf("%w; use lockd.WithoutLocks only to record the failure or for unrelated work",
			err)
	case refusal == ErrMisplacedTicket:
		err = remedy(err)
	case is(ErrNoGateway):
		err = fmt.Errorf("%w. If this is a replica, which may miss the previous holder's writes, "+
			"read from the primary, or leave the locks with lockd.WithoutLocks", err)
	case !isOwn && refusal == nil && !is(ErrCommitUnknown):
		return err
	}
	if len(locks) == 0 {
		return err
	}
	for _, lock := range locks {
		lock.hasWork.Store(true) // the work was refused for all of its locks
	}
	return afterWork(err, outcomeUnder(locks...))
}

// cannotJoin is the remedy for tickets that were refused in an open transaction.
func (c *wrappedConn) cannotJoin(err error) error {
	var names []string
	if c.scope != nil {
		for _, lock := range c.scope.currentLocks() {
			names = append(names, strconv.Quote(lock.Name()))
		}
	}
	const text = "lock %s cannot join this transaction: if the cause is its snapshot, take the " +
		"lock before the transaction's first read, or use READ COMMITTED (%w)"
	return fmt.Errorf(text, strings.Join(names, ", "), err)
}

// didNotRun is the remedy for a text of MySQL that the gateway did not forward.
func didNotRun(err error) error {
	const text = "this text did not run, because a wrapped pool cannot fence a text that spans " +
		"transactions: send its statements one by one or in a transaction without DDL or COMMIT, " +
		"or %s; cause: %w"
	return fmt.Errorf(text, useALogin, err)
}
