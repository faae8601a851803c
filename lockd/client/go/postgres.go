// The statements that fence a transaction in PostgreSQL.

package lockd

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"strings"
	"sync/atomic"
	"time"
)

// interruptDelay is the time that a rollback gets before lib/pq may interrupt its connection.
const interruptDelay = time.Second

// showPasses also runs before the end of a transaction. A commit on a broken connection has an
// unknown outcome, whereas a failure of this statement proves that no commit was sent.
const showPasses = "SHOW fence.ticket"

// idleStatus is the protocol's status of a session that is in no transaction.
const idleStatus = 'I'

// setTickets has a parameter to keep the tickets out of the statement's text, which tracers record.
const setTickets = "SELECT set_config('fence.ticket', $1, true)"

// setLocalTickets returns the form of setTickets that takes no snapshot.
func setLocalTickets(tickets string) string { return "SET LOCAL fence.ticket = '" + tickets + "'" }

// inlineTickets returns setTickets without a parameter, so that no driver prepares it first.
func inlineTickets(tickets string) string {
	return strings.Replace(setTickets, "$1", "'"+tickets+"'", 1)
}

// A receipt is a random value that a transaction gives to a session setting, which therefore keeps
// it only after a commit. It reveals a COMMIT in SQL text even if a later transaction has failed,
// in which showPasses fails too.
type receipt string

func (r receipt) statement() string { return "SET lockd.receipt = '" + string(r) + "'" }

// check reports whether SQL text has ended the receipt's transaction. An error means that the
// current transaction must be rolled back.
func (r receipt) check(
	exec func(string) error, text func(string) (string, error),
) (hasEnded bool, failed error) {
	passes, failed := text(showPasses)
	hasEnded, err := failed == nil && passes == "", failed
	// With AND CHAIN, a pooler keeps the session.
	if errorCode(failed) == inFailedTransaction && exec("ROLLBACK AND CHAIN") == nil {
		var found string
		found, err = text("SHOW lockd.receipt")
		hasEnded = found == string(r)
	}
	// A session without the setting is a pooler's next one.
	return hasEnded || errorCode(err) == undefinedObject, failed
}

// afterEndByStatement corrects the ending of a transaction that the work had ended in SQL text.
func afterEndByStatement(ended ending) ending {
	if ended.outcome == Committed {
		return ended
	}
	return ending{outcome: Unknown, err: errorf(ErrCommitUnknown,
		"your function sent COMMIT or ROLLBACK as a statement: call the transaction's methods instead")}
}

// postgresTickets presents the tickets of one transaction, through database/sql or pgx.
type postgresTickets struct {
	exec func(ctx context.Context, statement string) error
	text func(ctx context.Context, query string, values ...string) (string, error)
	// keepsSnapshot reports that the first query fixes the transaction's snapshot, after which the
	// gateway accepts no further ticket.
	keepsSnapshot bool
	// inlines is set for lib/pq without a wrapper. It has no tracer, and would prepare a statement
	// with a parameter first, which takes the snapshot if the server's default level keeps one.
	inlines bool

	tickets, passes string // the last ones that were presented, and the gateway's answer
}

// keepsSnapshot reports whether a text names the level REPEATABLE READ or SERIALIZABLE.
func keepsSnapshot(isolation string) bool {
	isolation = strings.ToLower(isolation)
	return strings.Contains(isolation, "repeatable") || strings.Contains(isolation, "serializable")
}

func (p *postgresTickets) present(ctx context.Context, tickets string) error {
	if tickets == p.tickets {
		// A rollback to a savepoint may have restored an earlier set.
		if passes, err := p.text(ctx, showPasses); err != nil || passes == p.passes {
			return err
		}
	}
	var passes string
	var err error
	if !p.keepsSnapshot && p.inlines {
		passes, err = p.text(ctx, inlineTickets(tickets))
	} else if !p.keepsSnapshot {
		passes, err = p.text(ctx, setTickets, tickets)
	} else if err = p.exec(ctx, setLocalTickets(tickets)); err == nil {
		passes, err = p.text(ctx, showPasses)
	}
	if err != nil {
		return err
	}
	// A gateway replaces the tickets by an array of passes, and a bare server returns them.
	if !strings.HasPrefix(passes, "{") {
		return ErrNoGateway
	}
	p.tickets, p.passes = tickets, passes
	return nil
}

// postgresDialect is the dialect of PostgreSQL for database/sql.
type postgresDialect struct {
	postgresTickets
	hasTickets atomic.Bool
	receipt    receipt // set before hasTickets
}

func beginInPostgres(
	ctx context.Context, s *scope, db *sql.DB, options *sql.TxOptions,
) (transaction, error) {
	if packageOf(db.Driver()) == pqModule {
		return beginInPq(ctx, s, db, options)
	}
	tx, err := db.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	t := newSQLTransaction(ctx, s, tx)
	t.dialect = newPostgresDialect(tx, levelOf(options))
	return interceptOwn(t)
}

// beginInPq rolls back before lib/pq learns that ctx has ended. That driver would give up the
// connection at once, which would make the outcome of every lost lock unknown.
func beginInPq(
	ctx context.Context, s *scope, db *sql.DB, options *sql.TxOptions,
) (transaction, error) {
	detached, interrupt := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, interrupt)
	tx, err := db.BeginTx(detached, options)
	stop()
	if err = cmp.Or(ctx.Err(), err); err != nil {
		interrupt()
		return nil, err
	}
	t, d := newSQLTransaction(ctx, s, tx), newPostgresDialect(tx, levelOf(options))
	t.dialect, t.detached, d.inlines = d, true, true
	intercepted, err := interceptOwn(t)
	context.AfterFunc(ctx, func() {
		defer interrupt()
		go tx.Rollback() // waits for a running statement
		select {
		case <-t.finished:
		case <-time.After(interruptDelay):
		}
	})
	return intercepted, err
}

func levelOf(options *sql.TxOptions) string {
	switch {
	case options == nil:
		return ""
	case options.Isolation == sql.LevelSnapshot:
		return sql.LevelRepeatableRead.String() // as pgx translates it
	}
	return options.Isolation.String()
}

func newPostgresDialect(tx *sql.Tx, isolation string) *postgresDialect {
	return &postgresDialect{postgresTickets: postgresTickets{
		exec: func(ctx context.Context, statement string) error {
			_, err := tx.ExecContext(ctx, statement)
			return err
		},
		text: func(ctx context.Context, query string, values ...string) (text string, err error) {
			err = tx.QueryRowContext(ctx, query, asArguments(values)...).Scan(&text)
			return text, err
		},
		keepsSnapshot: keepsSnapshot(isolation),
	}}
}

func (d *postgresDialect) present(ctx context.Context, tickets string) error {
	err := d.postgresTickets.present(ctx, tickets)
	if err == nil && !d.hasTickets.Load() {
		d.receipt = receipt(rand.Text())
		err = d.exec(ctx, d.receipt.statement())
		d.hasTickets.Store(err == nil)
	}
	return err
}

func (d *postgresDialect) finish(
	ctx context.Context, conn driver.Conn, tx driver.Tx, commit bool,
) ending {
	if !d.hasTickets.Load() {
		return finishPlainly(tx, commit)
	}
	if !commit {
		var cancel func()
		ctx, cancel = forCleanup(ctx)
		defer cancel()
	}
	exec := func(statement string) error {
		_, err := driverExec(ctx, conn, statement)
		return err
	}
	text := func(query string) (string, error) { return driverText(ctx, conn, query) }
	hasEnded, err := d.receipt.check(exec, text)
	pgx := pgConnOf(conn)
	// pgx knows the status even if the connection has broken since.
	hasEnded = hasEnded || (pgx != nil && pgx.TxStatus() == idleStatus)
	switch ended := finishPlainly(tx, commit && err == nil); {
	case hasEnded:
		return afterEndByStatement(ended)
	case pgx == nil && err != nil && errorCode(err) != inFailedTransaction:
		return uncheckedEnding(err)
	case commit && err != nil:
		return endingOfCheck(err)
	default:
		return ended
	}
}

func asArguments(values []string) (arguments []any) {
	for _, value := range values {
		arguments = append(arguments, value)
	}
	return arguments
}
