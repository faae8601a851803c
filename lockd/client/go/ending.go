// Interprets the errors at the end of a transaction, for wrapped pools and for pgx.

package lockd

import (
	"context"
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
	// PostgreSQL answers with a rollback. These errors have no SQLSTATE, and this module cannot
	// import the drivers.
	rolledBack = regexp.MustCompile(
		`commit unexpectedly resulted in rollback|complete operation in a failed transaction`)
)

// An ending says how a transaction ended.
type ending struct {
	outcome Outcome
	// err is nil if all of the work is committed. After a rollback it may be nil too.
	err error
	// disconnected reports that the connection broke, as it does when the fence ends a stale writer.
	disconnected bool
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

// forCleanup returns a context that outlasts ctx by a bounded time.
func forCleanup(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
}
