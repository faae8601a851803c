// The connections and statements of a wrapped pool. They pass each call to the driver, between the
// steps of connector_fence.go.

package lockd

import (
	"context"
	"database/sql/driver"
	"errors"
)

var errDriverPanicked = errors.New("lockd: the driver has panicked")

// A wrappedConn needs no mutex, because database/sql holds one during all calls of a connection,
// its statements and its rows.
type wrappedConn struct {
	connector *connector
	inner     driver.Conn
	server    server // nil until a lock uses the connection
	// isBroken reports that the wrapper has closed the connection, which might have kept a ticket.
	isBroken bool
	transactionState
}

type validatedConn struct {
	*wrappedConn
	validator driver.Validator
}

func (c validatedConn) IsValid() bool { return !c.isBroken && c.validator.IsValid() }

func (c *wrappedConn) ExecContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Result, error) {
	if c.serveRequest(ctx) {
		return driver.ResultNoRows, nil
	}
	if !c.passes(ctx, text) {
		return c.exec(ctx, text, func() (driver.Result, error) {
			return driverExec(ctx, c.inner, text, values...)
		})
	}
	if execer, ok := c.inner.(driver.ExecerContext); ok {
		return execer.ExecContext(ctx, text, values)
	}
	return nil, driver.ErrSkip
}

func (c *wrappedConn) QueryContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Rows, error) {
	if !c.passes(ctx, text) {
		return c.query(ctx, text, func() (driver.Rows, func() error, error) {
			return driverQuery(ctx, c.inner, text, values...)
		})
	}
	if queryer, ok := c.inner.(driver.QueryerContext); ok {
		return queryer.QueryContext(ctx, text, values)
	}
	return nil, driver.ErrSkip
}

func (c *wrappedConn) exec(
	ctx context.Context, text string, run func() (driver.Result, error),
) (result driver.Result, err error) {
	leave, err := c.enter(ctx, text)
	if err != nil {
		return nil, err
	}
	defer func() { err = leave(err) }()
	err = errDriverPanicked
	return run()
}

func (c *wrappedConn) query(
	ctx context.Context, text string, run func() (driver.Rows, func() error, error),
) (_ driver.Rows, err error) {
	leave, err := c.enter(ctx, text)
	if err != nil {
		return nil, err
	}
	rows := &wrappedRows{leave: leave}
	defer func() {
		if err != nil {
			err = rows.finish(err)
		}
	}()
	err = errDriverPanicked
	inner, closeInner, failed := run()
	if failed != nil {
		return nil, failed
	}
	rows.open(inner, closeInner)
	if !c.isOpen {
		return rows, rows.readAhead()
	}
	return rows, nil
}

func (c *wrappedConn) Prepare(text string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), text)
}

func (c *wrappedConn) PrepareContext(ctx context.Context, text string) (driver.Stmt, error) {
	if !c.passes(ctx, text) && (c.isOpen || c.isUnsure) {
		// Preparing takes PostgreSQL's snapshot, and begins the COPY of lib/pq.
		if err := c.fenceIfOpen(ctx, text); err != nil {
			return nil, err
		}
	}
	stmt, err := driverPrepare(ctx, c.inner, text)
	if err != nil {
		return nil, err
	}
	return wrappedStmt{stmt, c, text}, nil
}

func (c *wrappedConn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

// BeginTx leaves the tickets to the first statement, so that SET TRANSACTION can precede them.
func (c *wrappedConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	tx, err := driverBegin(ctx, c.inner, options)
	if err != nil {
		return nil, err
	}
	c.transactionState = transactionState{
		scope: c.scope, earlier: c.earlier, hasTx: true, isOpen: true, level: options.Isolation,
	}
	wrapped := c.adopt(ctx, tx)
	if _, err := c.join(ctx); err != nil {
		err = c.explain(ctx, err)
		wrapped.Rollback()
		return nil, err
	}
	return wrapped, nil
}

func driverBegin(
	ctx context.Context, conn driver.Conn, options driver.TxOptions,
) (driver.Tx, error) {
	if beginner, ok := conn.(driver.ConnBeginTx); ok {
		return beginner.BeginTx(ctx, options)
	} else if options != (driver.TxOptions{}) {
		return nil, errorf(ErrInvalid, "the driver takes no options for a transaction: omit them")
	}
	//lint:ignore SA1019 The driver has no other method.
	return conn.Begin()
}

func (c *wrappedConn) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := c.inner.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return driver.ErrSkip
}

func (c *wrappedConn) Ping(ctx context.Context) error {
	if pinger, ok := c.inner.(driver.Pinger); ok {
		return pinger.Ping(ctx)
	}
	return nil
}

func (c *wrappedConn) ResetSession(ctx context.Context) error {
	// After a BEGIN in SQL text, a connection can return to the pool inside its transaction.
	if c.isBroken || (c.scope != nil && c.scope.lost() != nil) {
		return driver.ErrBadConn
	}
	if resetter, ok := c.inner.(driver.SessionResetter); ok {
		return resetter.ResetSession(ctx)
	}
	return nil
}

func (c *wrappedConn) Close() error {
	defer c.letGo(RolledBack)
	if c.isBroken {
		return nil
	}
	c.isBroken = true
	return c.inner.Close()
}

type wrappedStmt struct {
	driver.Stmt
	conn *wrappedConn
	text string
}

func (s wrappedStmt) ExecContext(
	ctx context.Context, values []driver.NamedValue,
) (driver.Result, error) {
	run := func() (driver.Result, error) { return execPrepared(ctx, s.Stmt, values) }
	if s.conn.passes(ctx, s.text) {
		return run()
	}
	return s.conn.exec(ctx, s.text, run)
}

func (s wrappedStmt) QueryContext(
	ctx context.Context, values []driver.NamedValue,
) (driver.Rows, error) {
	if s.conn.passes(ctx, s.text) {
		return queryPrepared(ctx, s.Stmt, values)
	}
	return s.conn.query(ctx, s.text, func() (driver.Rows, func() error, error) {
		rows, err := queryPrepared(ctx, s.Stmt, values)
		return rows, func() error { return rows.Close() }, err
	})
}

// Exec serves wrappers above this one that do not know ExecContext.
func (s wrappedStmt) Exec(values []driver.Value) (driver.Result, error) {
	return s.ExecContext(context.Background(), numbered(values))
}

// Query serves wrappers above this one that do not know QueryContext.
func (s wrappedStmt) Query(values []driver.Value) (driver.Rows, error) {
	return s.QueryContext(context.Background(), numbered(values))
}

func (s wrappedStmt) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := s.Stmt.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return s.conn.CheckNamedValue(value)
}

func numbered(values []driver.Value) (named []driver.NamedValue) {
	for i, value := range values {
		named = append(named, driver.NamedValue{Ordinal: i + 1, Value: value})
	}
	return named
}
