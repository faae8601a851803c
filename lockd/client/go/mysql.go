// The statements that fence a transaction in MariaDB and MySQL.
//
// These servers end a transaction on their own: a deadlock rolls it back, and DDL commits it. A
// later COMMIT then succeeds. A savepoint shows whether the transaction is still the fenced one,
// and the session's counters of statements show how it ended.

package lockd

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync/atomic"
)

const (
	setSavepoint     = "SAVEPOINT lockd_fenced"
	releaseSavepoint = "RELEASE SAVEPOINT lockd_fenced"
	noSuchSavepoint  = "42000"
	// Without autocommit, the statements after a deadlock can be rolled back too.
	suspendAutocommit = "SET @lockd_autocommit = @@autocommit, autocommit = 0"
	restoreAutocommit = "SET autocommit = @lockd_autocommit"
	showEndings       = "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_rollback', " +
		"'Com_rollback', 'Com_commit', 'Com_truncate', 'Com_lock_tables', 'Com_rename_table', " +
		"'Com_analyze', 'Com_optimize') OR Variable_name LIKE 'Com_alter%' " +
		"OR Variable_name LIKE 'Com_create%' OR Variable_name LIKE 'Com_drop%'"
)

var (
	errServerRollback = errorf(ErrRolledBack,
		"the server ended it, as after a deadlock, and your function continued: "+
			"return each statement's error, and repeat the whole transaction")
	errImplicitCommit = errors.New("lockd: a statement such as ALTER TABLE has committed the work " +
		"before it and ended the tickets: give the later statements a Fenced of their own")
	errEndedEarly = errorf(ErrCommitUnknown,
		"the server ended the transaction early, after a deadlock or a statement that commits")
)

// endings counts a session's statements that may have ended a transaction. A failed statement
// counts as a rollback too.
type endings struct{ commits, rollbacks uint64 }

type mysqlDialect struct {
	tx      *sql.Tx
	tickets string // the last ones that were presented
	// before has the counters at BEGIN. It is nil if the application began the transaction.
	before *endings
	// marked reports that the savepoint is set, and suspended that autocommit is off.
	marked, suspended atomic.Bool
}

func beginInMySQL(
	ctx context.Context, s *scope, db *sql.DB, options *sql.TxOptions,
) (t transaction, err error) {
	// Like DB.BeginTx, pass over connections that broke while they were idle.
	for retries := db.Stats().Idle + 1; ; retries-- {
		conn, err := db.Conn(ctx)
		if err != nil {
			return nil, err
		}
		if t, err = beginOnConn(ctx, s, conn, options); retries == 0 || !isBadConn(err) {
			return t, err
		}
	}
}

func isBadConn(err error) bool { return errors.Is(err, driver.ErrBadConn) }

// beginOnConn reads the counters before BEGIN, since a gateway takes SHOW for a possible snapshot.
func beginOnConn(
	ctx context.Context, s *scope, conn *sql.Conn, options *sql.TxOptions,
) (transaction, error) {
	d := new(mysqlDialect)
	err := conn.Raw(func(raw any) (err error) {
		d.before, err = readEndings(ctx, raw.(driver.Conn))
		return err
	})
	if err == nil {
		d.tx, err = conn.BeginTx(ctx, options)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	t := newSQLTransaction(ctx, s, d.tx)
	t.dialect, t.returned = d, make(chan struct{})
	go func() {
		defer close(t.returned)
		conn.Close() // waits for the end of the transaction
	}()
	return interceptOwn(t)
}

func (d *mysqlDialect) present(ctx context.Context, tickets string) error {
	if tickets == d.tickets {
		return nil
	}
	isFirst := d.before != nil && !d.suspended.Load()
	if isFirst {
		d.suspended.Store(true)
		if _, err := d.tx.ExecContext(ctx, suspendAutocommit); err != nil {
			return err
		}
	}
	d.tickets = ""
	err := checkAccepted(d.tx.ExecContext(ctx, setTransactionTickets(tickets)))
	if err != nil {
		return err
	}
	if d.tickets = tickets; isFirst {
		_, err = d.tx.ExecContext(ctx, setSavepoint)
		d.marked.Store(err == nil)
	}
	return err
}

// setTransactionTickets uses a literal, because the gateway does not take this statement prepared.
func setTransactionTickets(tickets string) string {
	return "SET @fence_transaction_ticket = '" + tickets + "'"
}

// checkAccepted reads the answer to setTransactionTickets. A gateway reports the accepted tickets
// as affected rows, and a bare server reports none.
func checkAccepted(result driver.Result, err error) error {
	if err != nil {
		return err
	}
	if accepted, err := result.RowsAffected(); err != nil || accepted > 0 {
		return err
	}
	return ErrNoGateway
}

func (d *mysqlDialect) finish(
	ctx context.Context, conn driver.Conn, tx driver.Tx, commit bool,
) ending {
	if !commit {
		var cancel func()
		ctx, cancel = forCleanup(ctx)
		defer cancel()
	}
	var early ending
	if d.marked.Load() {
		early = checkSavepoint(ctx, conn, *d.before)
	} else if d.before == nil && commit {
		early = checkCallersTransaction(ctx, conn)
	}
	commit = commit && (early.err == nil || early.outcome == Committed)
	ended := finishPlainly(tx, commit)
	if d.suspended.Load() {
		restore(ctx, conn, ended)
	}
	if early.err == nil || (commit && ended.outcome != RolledBack) {
		return ended
	}
	early.disconnected = early.disconnected || ended.disconnected
	return early
}

// checkSavepoint returns an ending with an error unless the fenced transaction is still open.
func checkSavepoint(ctx context.Context, conn driver.Conn, before endings) ending {
	_, err := driverExec(ctx, conn, releaseSavepoint)
	if err == nil {
		return ending{}
	} else if errorCode(err) != noSuchSavepoint {
		return uncheckedEnding(err)
	}
	switch after, err := readEndings(ctx, conn); {
	case err == nil && after.rollbacks == before.rollbacks:
		return ending{outcome: Committed, err: errImplicitCommit}
	case err == nil && after.commits == before.commits:
		return ending{err: errServerRollback}
	}
	return ending{outcome: Unknown, err: errEndedEarly}
}

// checkCallersTransaction is checkSavepoint for a transaction that the application began, whose
// own savepoints could remove an earlier one of ours. Outside a transaction SAVEPOINT has no
// effect. Statements after the end have committed one by one, so a rollback is not the whole story.
func checkCallersTransaction(ctx context.Context, conn driver.Conn) ending {
	if _, err := driverExec(ctx, conn, setSavepoint); err != nil {
		return uncheckedEnding(err)
	}
	early := checkSavepoint(ctx, conn, endings{})
	if early.err == errServerRollback {
		return ending{outcome: Unknown, err: errEndedEarly}
	}
	return early
}

// restore switches autocommit back, which would commit an open transaction. In doubt it closes the
// connection, because the next borrower would lose its writes without autocommit.
func restore(ctx context.Context, conn driver.Conn, ended ending) {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	err := ended.err
	if err == nil {
		_, err = driverExec(ctx, conn, restoreAutocommit)
	}
	if err != nil {
		conn.Close()
	}
}

func readEndings(ctx context.Context, conn driver.Conn) (*endings, error) {
	rows, closeRows, err := driverQuery(ctx, conn, showEndings)
	if err != nil {
		return nil, err
	}
	defer closeRows()
	var counted endings
	row := make([]driver.Value, max(len(rows.Columns()), 2))
	for err = rows.Next(row); err == nil; err = rows.Next(row) {
		count, _ := strconv.ParseUint(fmt.Sprintf("%s", row[1]), 10, 64)
		if name := fmt.Sprintf("%s", row[0]); strings.HasSuffix(name, "_rollback") {
			counted.rollbacks += count
		} else if !strings.Contains(name, "temporary") {
			counted.commits += count
		}
	}
	if err != io.EOF {
		return nil, err
	}
	return &counted, nil
}
