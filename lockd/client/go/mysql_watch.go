// Follows the statements of a fenced transaction on go-sql-driver/mysql.
//
// Ordinary reads and writes end a transaction only by an error. So the precautions of mysqlDialect,
// which cost five round trips, can wait for a rollback or for a statement of another kind.

package lockd

import (
	"context"
	"database/sql/driver"
	"io"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// inTransactionFlag is the protocol's SERVER_STATUS_IN_TRANS.
const inTransactionFlag = 1

var (
	// firstWords skips white space and comments, except the comments that the server executes.
	firstWords = regexp.MustCompile(
		`^(?:[\s(]|(?:--[ \t]|#)[^\n]*\n|/\*[^!M*][^*]*\*/)*(\w+)\s*(@?\w*)`)
	// commitsInSet matches the assignment that commits, and comments that could hide it.
	commitsInSet = regexp.MustCompile(`(?i)autocommit|/\*`)
)

// classify reports whether a statement sets a savepoint, and whether it may end its transaction
// although it succeeds.
func classify(statement string) (isSavepoint, mayEnd bool) {
	words := firstWords.FindStringSubmatch(statement)
	if words == nil || strings.Contains(strings.TrimRight(statement, "; \t\r\n"), ";") {
		return false, true
	}
	switch second := strings.ToLower(words[2]); strings.ToLower(words[1]) {
	case "select", "insert", "update", "delete", "replace", "with", "do", "show",
		"get", "use", "release":
		return false, false
	case "savepoint":
		return true, false
	case "rollback":
		return false, second != "to"
	case "set":
		isSpecial := slices.Contains([]string{"", "statement", "password", "default"}, second)
		return false, isSpecial || commitsInSet.MatchString(statement)
	}
	return false, true
}

// The interfaces of the driver's connections, statements and rows that database/sql uses.
type (
	mysqlConn interface {
		driverConn
		driver.ConnBeginTx
		driver.ConnPrepareContext
		driver.NamedValueChecker
		driver.Pinger
		driver.SessionResetter
		driver.Validator
	}
	mysqlStmt interface {
		driver.Stmt
		driver.StmtExecContext
		driver.StmtQueryContext
		driver.NamedValueChecker
	}
	mysqlRows interface {
		driver.RowsNextResultSet
		driver.RowsColumnTypeDatabaseTypeName
		driver.RowsColumnTypeNullable
		driver.RowsColumnTypePrecisionScale
		driver.RowsColumnTypeScanType
	}
)

// A mysqlWatch takes the place of the driver's connection during a transaction. database/sql holds
// the connection's mutex in all calls.
type mysqlWatch struct {
	mysqlConn
	dialect *mysqlDialect
	slot    *driver.Conn  // where database/sql keeps the connection
	status  reflect.Value // the flags of the server's last answer that was no error

	failed    bool // an error has left the flags out of date
	blind     bool // rows of the driver could not be wrapped, so errors may be unseen
	mayCommit bool // the work has sent a statement that may have committed
	stopped   bool
}

// watchMySQL installs a watch, or returns nil if the connection has another driver or a wrapper.
func watchMySQL(slot *driver.Conn, dialect *mysqlDialect) *mysqlWatch {
	if slot == nil {
		return nil
	}
	conn, ok := (*slot).(mysqlConn)
	status := peek(reflect.ValueOf(conn), "status")
	if !ok || !status.CanUint() || status.Type().PkgPath() != "github.com/go-sql-driver/mysql" {
		return nil
	}
	w := &mysqlWatch{mysqlConn: conn, dialect: dialect, slot: slot, status: status}
	*slot = w
	return w
}

// stop restores the connection. Statements that the pool has prepared keep their wrappers.
func (w *mysqlWatch) stop() {
	*w.slot, w.stopped = w.mysqlConn, true
}

// noticeRollback asks whether an error has ended the transaction, and then takes the precautions.
func (w *mysqlWatch) noticeRollback(ctx context.Context) error {
	if w.dialect.before != nil || (!w.failed && !w.blind && w.IsValid()) {
		return nil
	}
	err := w.Ping(ctx)
	if err == nil && w.status.Uint()&inTransactionFlag == 0 {
		w.dialect.rolledBack = true
		err = w.dialect.takePrecautions(ctx, w.mysqlConn)
	}
	w.failed = err != nil
	return err
}

// precede takes the precautions that the work's next statement needs.
func (w *mysqlWatch) precede(ctx context.Context, statement string) error {
	if w.stopped {
		return nil
	}
	if err := w.noticeRollback(ctx); err != nil {
		return err
	}
	switch isSavepoint, mayEnd := classify(statement); {
	case mayEnd:
		w.mayCommit = true
		return w.dialect.takePrecautions(ctx, w.mysqlConn)
	case isSavepoint:
		// The release of the work's savepoint would remove a later one of ours.
		return w.dialect.mark(ctx, w.mysqlConn)
	}
	return nil
}

func (w *mysqlWatch) note(err error) error {
	w.failed = w.failed || (err != nil && err != io.EOF && err != driver.ErrSkip)
	return err
}

func (w *mysqlWatch) noteResult(result driver.Result, err error) (driver.Result, error) {
	return result, w.note(err)
}

func (w *mysqlWatch) noteRows(rows driver.Rows, err error) (driver.Rows, error) {
	if w.note(err) != nil {
		return nil, err
	}
	if known, ok := rows.(mysqlRows); ok {
		return &watchedRows{known, w}, nil
	}
	w.blind = true
	return rows, nil
}

func (w *mysqlWatch) ExecContext(
	ctx context.Context, statement string, values []driver.NamedValue,
) (driver.Result, error) {
	if err := w.precede(ctx, statement); err != nil {
		return nil, err
	}
	return w.noteResult(w.mysqlConn.ExecContext(ctx, statement, values))
}

func (w *mysqlWatch) QueryContext(
	ctx context.Context, statement string, values []driver.NamedValue,
) (driver.Rows, error) {
	if err := w.precede(ctx, statement); err != nil {
		return nil, err
	}
	return w.noteRows(w.mysqlConn.QueryContext(ctx, statement, values))
}

func (w *mysqlWatch) PrepareContext(ctx context.Context, statement string) (driver.Stmt, error) {
	prepared, err := w.mysqlConn.PrepareContext(ctx, statement)
	if w.note(err) != nil {
		return nil, err
	}
	if known, ok := prepared.(mysqlStmt); ok {
		return &watchedStmt{known, w, statement}, nil
	}
	// The executions will be unseen, so treat them as a statement of an unknown kind.
	if err := w.precede(ctx, ""); err != nil {
		prepared.Close()
		return nil, err
	}
	return prepared, nil
}

type watchedStmt struct {
	mysqlStmt
	watch *mysqlWatch
	text  string
}

func (s *watchedStmt) ExecContext(
	ctx context.Context, values []driver.NamedValue,
) (driver.Result, error) {
	if err := s.watch.precede(ctx, s.text); err != nil {
		return nil, err
	}
	return s.watch.noteResult(s.mysqlStmt.ExecContext(ctx, values))
}

func (s *watchedStmt) QueryContext(
	ctx context.Context, values []driver.NamedValue,
) (driver.Rows, error) {
	if err := s.watch.precede(ctx, s.text); err != nil {
		return nil, err
	}
	return s.watch.noteRows(s.mysqlStmt.QueryContext(ctx, values))
}

// watchedRows reports an error in the middle of a result, such as a deadlock of FOR UPDATE.
type watchedRows struct {
	mysqlRows
	watch *mysqlWatch
}

func (r *watchedRows) Next(row []driver.Value) error { return r.watch.note(r.mysqlRows.Next(row)) }

func (r *watchedRows) NextResultSet() error { return r.watch.note(r.mysqlRows.NextResultSet()) }

func (r *watchedRows) Close() error { return r.watch.note(r.mysqlRows.Close()) }
