// The statements that a wrapped connection sends by itself, for each kind of server.

package lockd

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"

	"lockd.invalid/lockd/internal/sqltext"
)

// A server has the steps of a wrapped connection that depend on the kind of database.
type server interface {
	classify(text string) sqltext.Kind
	// unsettles reports whether a statement with this result may have ended the tickets, or begun or
	// ended a transaction.
	unsettles(kind sqltext.Kind, err error) bool
	// refresh asks the server, and updates the connection's phase and tickets.
	refresh(ctx context.Context) error
	present(ctx context.Context, tickets string, sparesSnapshot bool) error
	// verify checks, once for each connection, that the presented tickets fence the whole transaction.
	verify(ctx context.Context) error
	// beginAlone and endAlone surround an autocommit statement and its tickets.
	beginAlone(ctx context.Context) error
	endAlone(ctx context.Context, kind sqltext.Kind, err error) error
}

// invalidTermination is PostgreSQL's SQLSTATE for a procedure that commits in a transaction.
const invalidTermination = "2D000"

// setProbe takes no snapshot. MySQL knows no such variable, and the error does not affect its
// transaction.
const setProbe = "SET LOCAL lockd.probe = 'on'"

func identify(ctx context.Context, c *wrappedConn) (server, error) {
	if c.connector.isForTests {
		return testServer{}, nil
	}
	untraced, _ := belowTracers(c.inner).(driver.Conn)
	if err := checkVersion(untraced); err != nil {
		return nil, err
	}
	pgx, module := pgConnOf(untraced), packageOf(untraced)
	postgres := pgx != nil || module == pqModule
	if !postgres && module != mysqlModule {
		_, err := driverExec(ctx, untraced, setProbe)
		code := errorCode(err)
		if postgres = code != "HY000" && code != "42000"; postgres && err != nil {
			return nil, err
		}
	}
	if postgres {
		return &postgresServer{conn: c, untraced: untraced, pgx: pgx}, nil
	}
	return &mysqlServer{conn: c, untraced: untraced}, nil
}

// checkScope reads the gateway's answer to the question whether it fences whole transactions.
func checkScope(answer string, err error) error {
	if err != nil || answer == "transaction" {
		return err
	}
	return errorf(ErrNoGateway, "this one is too old to fence whole transactions, "+
		"so upgrade it and run `gateway install`")
}

type postgresServer struct {
	postgresLink
	conn       *wrappedConn
	isVerified bool
}

func (*postgresServer) classify(text string) sqltext.Kind { return sqltext.OfPostgres(text) }

func (p *postgresServer) unsettles(kind sqltext.Kind, err error) bool {
	mayReset := kind == sqltext.Setting && p.conn.tickets != ""
	// The application's own *sql.Tx reports the effect of an error by itself.
	mayBeBroken := err != nil && p.conn.phase.isOpen() && !p.conn.hasTx
	return mayReset || mayBeBroken || !kind.KeepsTransaction()
}

func (p *postgresServer) refresh(ctx context.Context) (err error) {
	c := p.conn
	if c.tickets != "" {
		passes, err := p.show(ctx, showPasses)
		if err != nil {
			return err
		} else if passes == p.passes {
			c.confirm(true)
			return nil
		}
		c.tickets = ""
	}
	if p.pgx != nil {
		c.confirm(p.pgx.TxStatus() != idleStatus)
		return nil
	}
	// A local setting outlasts its statement only in a transaction.
	var probe string
	if err = p.exec(ctx, setProbe); err == nil {
		probe, err = p.show(ctx, "SHOW lockd.probe")
	}
	if err == nil {
		c.confirm(probe != "")
	}
	return err
}

func (p *postgresServer) verify(ctx context.Context) (err error) {
	if !p.isVerified {
		// Avoid a query where possible: the gateway refuses a late LOCK TABLE only before the first.
		question := "SHOW fence.scope"
		if p.isPinDue {
			question = "SELECT current_setting('fence.scope', true)"
		}
		err = checkScope(p.show(ctx, question))
		p.isVerified = err == nil
	}
	return err
}

// beginAlone avoids the driver's BeginTx, with which lib/pq would override a read-only session.
func (p *postgresServer) beginAlone(ctx context.Context) error {
	_, err := driverExec(ctx, p.untraced, "BEGIN")
	return err
}

func (p *postgresServer) endAlone(ctx context.Context, _ sqltext.Kind, err error) error {
	if p.conn.condition == closed {
		return cmp.Or(err, ErrRolledBack)
	}
	if err = cmp.Or(err, p.conn.scope.lost()); err == nil {
		if _, err = driverExec(ctx, p.untraced, "COMMIT"); endingOfCommit(err).outcome != Unknown {
			return err
		}
		if errors.Is(err, driver.ErrBadConn) {
			err = fmt.Errorf("%v", err) // database/sql would repeat the statement
		}
		err = errorf(ErrCommitUnknown, "%w", err)
	}
	p.conn.cleanUp(ctx, "ROLLBACK")
	if code := errorCode(err); code == activeTransaction || code == invalidTermination {
		return errorf(ErrInvalid, "a wrapped pool cannot fence a statement that must run outside its "+
			"transaction, such as VACUUM, CREATE INDEX CONCURRENTLY or a procedure that commits: "+
			"%s; cause: %w", useALogin, err)
	}
	return err
}

// A mysqlServer needs no transaction around an autocommit statement, because the gateway applies
// tickets to the next statement.
type mysqlServer struct {
	conn       *wrappedConn
	untraced   driver.Conn
	isVerified bool
}

func (*mysqlServer) classify(text string) sqltext.Kind { return sqltext.OfMySQL(text) }

func (*mysqlServer) unsettles(kind sqltext.Kind, err error) bool {
	return err != nil || !kind.KeepsTransaction()
}

func (m *mysqlServer) refresh(ctx context.Context) error {
	c, hadTickets := m.conn, m.conn.tickets != ""
	c.tickets = "" // another transaction may have replaced the fenced one
	// Outside a transaction SAVEPOINT has no effect, so its release fails.
	_, err := driverExec(ctx, m.untraced, setSavepoint)
	if err == nil {
		_, err = driverExec(ctx, m.untraced, releaseSavepoint)
	}
	switch {
	case err == nil || errorCode(err) == noSuchSavepoint:
		c.confirm(err == nil)
		if err != nil && hadTickets && !c.hasTx {
			// Tickets outlast an implicit commit, and the program may send no COMMIT after it.
			_, err = driverExec(ctx, m.untraced, setTransactionTickets(""))
			return err
		}
	case RefusalOf(err) == nil:
		return err
	}
	return nil // after a refusal, the gateway waits for tickets or the end of the transaction
}

func (m *mysqlServer) present(ctx context.Context, tickets string, _ bool) error {
	return checkAccepted(driverExec(ctx, m.untraced, setTransactionTickets(tickets)))
}

func (m *mysqlServer) verify(ctx context.Context) error {
	if m.isVerified {
		return nil
	}
	tickets := m.conn.tickets
	m.conn.tickets = "" // in autocommit, the question may use them up
	if err := checkScope(driverText(ctx, m.untraced, "SELECT @fence_scope")); err != nil {
		return err
	}
	m.isVerified = true
	err := m.present(ctx, tickets, false)
	if err == nil {
		m.conn.tickets = tickets
	}
	return err
}

func (*mysqlServer) beginAlone(context.Context) error { return nil }

// endAlone clears tickets that the statement may not have used, unless it has begun a transaction.
func (m *mysqlServer) endAlone(ctx context.Context, kind sqltext.Kind, err error) error {
	c := m.conn
	if !c.hasTx && c.condition != closed && (err != nil || kind != sqltext.Work) {
		ctx, cancel := forCleanup(ctx)
		defer cancel()
		if m.refresh(ctx); !c.phase.isOpen() {
			c.cleanUp(ctx, setTransactionTickets(""))
		}
	}
	return err
}

// A testServer sends nothing: see [NewTestConnector].
type testServer struct{}

func (testServer) classify(text string) sqltext.Kind           { return sqltext.OfMySQL(text) }
func (testServer) unsettles(sqltext.Kind, error) bool          { return false }
func (testServer) refresh(context.Context) error               { return nil }
func (testServer) present(context.Context, string, bool) error { return nil }
func (testServer) verify(context.Context) error                { return nil }
func (testServer) beginAlone(context.Context) error            { return nil }

func (testServer) endAlone(_ context.Context, _ sqltext.Kind, err error) error { return err }
