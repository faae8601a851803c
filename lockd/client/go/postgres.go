// The statements that fence a transaction in PostgreSQL.

package lockd

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"strings"
)

// postgresCheck runs before the commit, unless the driver reports a usable connection. A commit on
// a broken connection has an unknown outcome, whereas a failure of this query proves a rollback.
const postgresCheck = "SELECT 1"

// setTickets has a parameter to keep the tickets out of the statement's text, which tracers record.
const setTickets = "SELECT set_config('fence.ticket', $1, true)"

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
	row  func(ctx context.Context, query string, arguments ...any) PgxRow
	// keepsSnapshot reports that the first query fixes the transaction's snapshot, after which the
	// gateway accepts no further ticket.
	keepsSnapshot bool
	// inlines is set for lib/pq without a wrapper. It has no tracer, and a parameter would cost it
	// a round trip.
	inlines bool

	tickets, passes string // the last ones that were presented, and the gateway's answer
}

// keepsSnapshot reports whether a text names the level REPEATABLE READ or SERIALIZABLE.
func keepsSnapshot(isolation string) bool {
	isolation = strings.ToLower(isolation)
	return strings.Contains(isolation, "repeatable") || strings.Contains(isolation, "serializable")
}

func (p *postgresTickets) present(ctx context.Context, tickets string) error {
	const show = "SHOW fence.ticket"
	var passes string
	if tickets == p.tickets {
		// A rollback to a savepoint may have restored an earlier set.
		if err := p.row(ctx, show).Scan(&passes); err != nil || passes == p.passes {
			return err
		}
	}
	var err error
	if !p.keepsSnapshot && p.inlines {
		err = p.row(ctx, strings.Replace(setTickets, "$1", "'"+tickets+"'", 1)).Scan(&passes)
	} else if !p.keepsSnapshot {
		err = p.row(ctx, setTickets, tickets).Scan(&passes)
	} else if err = p.exec(ctx, "SET LOCAL fence.ticket = '"+tickets+"'"); err == nil {
		err = p.row(ctx, show).Scan(&passes)
	}
	if err != nil {
		return err
	}
	return p.accept(tickets, passes)
}

func (p *postgresTickets) accept(tickets, passes string) error {
	// A gateway replaces the tickets by an array of passes, and a bare server returns them.
	if !strings.HasPrefix(passes, "{") {
		return ErrNoGateway
	}
	p.tickets, p.passes = tickets, passes
	return nil
}

// postgresDialect is the dialect of PostgreSQL for database/sql.
type postgresDialect struct{ postgresTickets }

func beginInPostgres(
	ctx context.Context, s *scope, db *sql.DB, options *sql.TxOptions,
) (transaction, error) {
	tx, err := db.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	var level sql.IsolationLevel
	if options != nil {
		level = options.Isolation
	}
	if level == sql.LevelSnapshot {
		level = sql.LevelRepeatableRead // as pgx translates it
	}
	t := newSQLTransaction(ctx, s, tx)
	d := newPostgresDialect(tx, level.String())
	t.dialect = d
	intercept(t) // after a failure, t works through the public interface
	d.inlines = pqStatus(t.conn).CanUint()
	return t, nil
}

func newPostgresDialect(tx *sql.Tx, isolation string) *postgresDialect {
	return &postgresDialect{postgresTickets{
		exec: func(ctx context.Context, statement string) error {
			_, err := tx.ExecContext(ctx, statement)
			return err
		},
		row: func(ctx context.Context, query string, arguments ...any) PgxRow {
			return tx.QueryRowContext(ctx, query, arguments...)
		},
		keepsSnapshot: keepsSnapshot(isolation),
	}}
}

func (*postgresDialect) finish(
	ctx context.Context, conn driverConn, tx driver.Tx, commit bool,
) ending {
	status := statusOfDriver(conn)
	if status.idle {
		return afterEndByStatement(finishPlainly(tx, commit))
	}
	if commit && !status.ready {
		if _, err := conn.ExecContext(ctx, postgresCheck, nil); err != nil {
			tx.Rollback()
			return endingOfCheck(err)
		}
	}
	return finishPlainly(tx, commit)
}
