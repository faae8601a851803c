// The statements that present tickets in PostgreSQL, for wrapped pools and for pgx.

package lockd

import (
	"context"
	"database/sql/driver"
	"strings"
)

// setTickets has a parameter to keep the tickets out of the statement's text, which servers log.
const setTickets = "SELECT set_config('fence.ticket', $1, true)"

const showPasses = "SHOW fence.ticket"

// undefinedObject is PostgreSQL's SQLSTATE for an unknown setting.
const undefinedObject = "42704"

// idleStatus is the protocol's status of a session that is in no transaction.
const idleStatus = 'I'

// A postgresLink sends lockd's own statements below the application's tracers.
type postgresLink struct {
	pgx      pgConn      // nil for other drivers
	untraced driver.Conn // used if pgx is nil
	passes   string      // the gateway's answer to the last tickets
	isPinDue bool        // the gateway checks those tickets only before the next query
}

// present replaces the transaction's tickets. A gateway answers with an array of passes, and a bare
// server returns the tickets.
func (p *postgresLink) present(
	ctx context.Context, tickets string, sparesSnapshot bool,
) (err error) {
	p.isPinDue = sparesSnapshot
	switch {
	case sparesSnapshot:
		if err = p.exec(ctx, "SET LOCAL fence.ticket = '"+tickets+"'"); err == nil {
			p.passes, err = p.text(ctx, showPasses)
		}
	case p.pgx != nil:
		p.passes, err = pgConnText(ctx, p.pgx, setTickets, tickets)
	default: // without a parameter, so that no driver prepares the statement first
		p.passes, err = p.text(ctx, strings.Replace(setTickets, "$1", "'"+tickets+"'", 1))
	}
	if err == nil && !strings.HasPrefix(p.passes, "{") {
		return ErrNoGateway
	}
	return err
}

// show returns a setting. Behind a pooler, another backend may answer that does not know it.
func (p *postgresLink) show(ctx context.Context, statement string) (string, error) {
	value, err := p.text(ctx, statement)
	if errorCode(err) == undefinedObject {
		return "", nil
	}
	return value, err
}

func (p *postgresLink) text(ctx context.Context, query string) (string, error) {
	if p.pgx != nil {
		return pgConnText(ctx, p.pgx, query)
	}
	return driverText(ctx, p.untraced, query)
}

func (p *postgresLink) exec(ctx context.Context, statement string) (err error) {
	if p.pgx != nil {
		_, err = pgConnText(ctx, p.pgx, statement)
	} else {
		_, err = driverExec(ctx, p.untraced, statement)
	}
	return err
}
