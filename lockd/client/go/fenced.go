// The steps of a fenced transaction, shared by all database drivers.

package lockd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"
)

// cleanupTimeout bounds the statements that end a transaction after its context has ended.
const cleanupTimeout = 5 * time.Second

// inFailedTransaction is PostgreSQL's SQLSTATE for each statement that follows an error.
const inFailedTransaction = "25P02"

var (
	// SQLSTATEs with which a server reports that it has not committed.
	notCommitted = regexp.MustCompile(`^(FN|2|42|P0|40001|40002|40P01)`)
	// rolledBack matches the errors of pgx and lib/pq for a commit after a failed statement, which
	// PostgreSQL answers with a rollback. These errors have no SQLSTATE, and this module cannot import
	// the drivers.
	rolledBack = regexp.MustCompile(
		`commit unexpectedly resulted in rollback|complete operation in a failed transaction`)

	errOwnRollback = errorf(ErrRolledBack,
		"your function called Rollback and returned nil; Fenced needs no `defer tx.Rollback()`")
)

// A transaction hides the differences between drivers.
type transaction interface {
	// handle returns the driver's transaction, which the work gets.
	handle() any
	// present replaces the transaction's tickets.
	present(ctx context.Context, tickets string) error
	// end commits or rolls back, unless the transaction has already ended, and reports its ending.
	end(ctx context.Context, commit bool) ending
}

// An ending says how a transaction ended.
type ending struct {
	outcome Outcome
	// err is nil if all of the work is committed. After a rollback it may be nil too.
	err error
	// disconnected reports that the connection broke, as it does when the fence ends a stale writer.
	disconnected bool
	// unchecked reports that the outcome is Unknown only because a statement of the work might have
	// committed. No commit is in flight, so the error still names its cause, such as a lost lock.
	unchecked bool
}

// uncheckedEnding is the ending of a transaction whose state could not be read before its rollback.
func uncheckedEnding(err error) ending {
	const text = "lockd: the connection failed before the commit, " +
		"and its driver does not tell whether an earlier statement has committed: %w"
	return ending{outcome: Unknown, err: fmt.Errorf(text, err), disconnected: true, unchecked: true}
}

// endingOfCommit interprets the result of a driver's Commit.
func endingOfCommit(err error) ending {
	switch {
	case err == nil:
		return ending{outcome: Committed}
	case rolledBack.MatchString(err.Error()) || notCommitted.MatchString(errorCode(err)):
		return endingOfCheck(err)
	}
	return ending{outcome: Unknown, err: errorf(ErrCommitUnknown, "%w", err)}
}

// endingOfCheck interprets an error which proves that the transaction has not committed.
func endingOfCheck(err error) ending {
	switch code := errorCode(err); {
	case followsFailure(err):
		const text = "your function ignored a statement's error; return it, or use a savepoint: %w"
		return ending{err: errorf(ErrRolledBack, text, err)}
	case code == "":
		const text = "its connection failed before the commit, so the work can be repeated: %w"
		return ending{err: errorf(ErrRolledBack, text, err), disconnected: true}
	}
	return ending{err: err}
}

// followsFailure reports whether an error only says that the transaction had already failed.
func followsFailure(err error) bool {
	return errorCode(err) == inFailedTransaction || rolledBack.MatchString(err.Error())
}

// fenced runs work in the transaction that begin returns, or in the one that ctx belongs to.
func fenced[Tx any](
	ctx context.Context, lock *Lock, pool any, hasOptions bool,
	work func(context.Context, Tx) error, begin func(context.Context, *scope) (transaction, error),
) error {
	ctx, cancel := lock.bind(ctx)
	defer cancel(nil)
	run := func(ctx context.Context, s *scope) error { return work(ctx, s.tx.handle().(Tx)) }
	if outer := enclosing(ctx, pool); outer != nil && outer.enter() {
		return outer.join(ctx, lock, hasOptions, run)
	}

	s := &scope{pool: pool, goroutine: goroutineID(), cancel: cancel}
	err := s.keep(lock)
	if err != nil {
		return withOutcome(err, RolledBack)
	}
	defer s.letGo(RolledBack) // has an effect only if begin fails or panics
	if s.tx, err = begin(ctx, s); err != nil {
		return withOutcome(s.explain(ctx, err, false), RolledBack)
	}
	commits := lock.commits.Load()
	var ended *ending
	defer func() {
		outcome := Unknown // if the rollback panics
		defer func() { s.letGo(outcome) }()
		if ended == nil { // the work has panicked
			outcome = s.tx.end(ctx, false).outcome
		} else {
			outcome = ended.outcome
		}
	}()
	if err = s.noteAnswer(s.tx.present(ctx, tickets(lock.ticketed()))); err == nil {
		err = s.perform(s.attach(ctx), run)
	}
	interruption := cmp.Or(s.lost(), ctx.Err())
	result := s.tx.end(ctx, err == nil && interruption == nil)
	ended = &result
	err = s.report(ctx, err, interruption, result)
	if OutcomeOf(err) == RolledBack && lock.commits.Load() != commits {
		return withOutcome(err, Unknown) // the work may have committed through a wrapped pool
	}
	return err
}

// report builds the result of Fenced from the error of the work and the transaction's ending.
func (s *scope) report(ctx context.Context, err, interruption error, ended ending) error {
	switch {
	case ended.outcome == Unknown && !ended.unchecked:
		// The error must not become an ErrLost, whose handlers repeat the work.
		unknown := cmp.Or(ended.err, ErrCommitUnknown)
		if err != nil && !errors.Is(err, ErrCommitUnknown) {
			err = fmt.Errorf("%w: %w", unknown, err)
		}
		return withOutcome(cmp.Or(err, unknown), Unknown)
	case err == nil && ended.outcome == Committed && ended.err == nil:
		return nil
	case err == nil:
		err = cmp.Or(interruption, ended.err, ctx.Err(), errOwnRollback)
	case errors.Is(RefusalOf(err), ErrNoTicket) && ended.err != nil && !errors.Is(err, ended.err):
		// The tickets ended with the transaction, and the ending says why that happened.
		err = fmt.Errorf("%w: %w", ended.err, err)
	}
	if errors.Is(err, ErrCommitUnknown) {
		return err // of another transaction, which the work ran
	}
	return withOutcome(s.explain(ctx, err, ended.disconnected), ended.outcome)
}

// forCleanup returns a context that outlasts ctx by a bounded time.
func forCleanup(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
}
