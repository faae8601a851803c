// The connections and statements of a wrapped pool. They pass each call to the driver, between the
// steps of connector_statement.go and connector_fence.go.

package lockd

import (
	"context"
	"database/sql/driver"
	"errors"
)

// A wrappedConn needs no mutex, because database/sql holds one during all calls of a connection,
// its statements and its rows.
type wrappedConn struct {
	connector *connector
	inner     driver.Conn
	server    server // nil until a lock uses the connection
	condition condition
	transactionState
}

func (c *wrappedConn) ExecContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Result, error) {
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
	s := &statement{conn: c, ctx: ctx, text: text}
	defer func() { err = s.finish(err) }()
	err = errInterrupted
	err = s.run(func() (err error) {
		result, err = run()
		return err
	})
	return result, err
}

func (c *wrappedConn) query(
	ctx context.Context, text string, run func() (driver.Rows, func() error, error),
) (_ driver.Rows, err error) {
	s := &statement{conn: c, ctx: ctx, text: text}
	rows := &wrappedRows{leave: s.finish}
	defer func() {
		if err != nil {
			err = rows.finish(err)
		}
	}()
	err = errInterrupted
	failed := s.run(func() error {
		inner, closeInner, err := run()
		if err == nil {
			rows.open(inner, closeInner)
		}
		return err
	})
	if failed != nil {
		return nil, failed
	} else if s.stage != untouched && !c.phase.isOpen() {
		return withScanner(rows, c.inner), rows.readAhead()
	}
	return withScanner(rows, c.inner), nil
}

func (c *wrappedConn) Prepare(text string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), text)
}

func (c *wrappedConn) PrepareContext(ctx context.Context, text string) (driver.Stmt, error) {
	if c.condition == closed {
		return nil, driver.ErrBadConn
	}
	if !c.passes(ctx, text) && !c.hasNothing(ctx) && (c.phase.isOpen() || c.phase.isInDoubt()) {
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
	if c.condition == closed {
		return nil, driver.ErrBadConn
	}
	tx, err := driverBegin(ctx, c.inner, options)
	if err != nil {
		return nil, err
	}
	c.transactionState = transactionState{
		phase: inTransaction, hasTx: true, scope: c.scope, earlier: c.earlier,
	}
	wrapped := wrappedTx{ctx, c, tx}
	if _, err = c.join(ctx); err == nil {
		err = c.checkEndedBlocks(ctx)
	}
	if err != nil {
		err = c.explain(ctx, err)
		wrapped.Rollback()
		return nil, err
	}
	if _, ok := c.inner.(driver.Validator); !ok {
		return unvalidatedTx{wrapped, ctx}, nil
	}
	return wrapped, nil
}

// An unvalidatedTx is the transaction of a driver that is no [driver.Validator], such as pgx.
// database/sql discards such a driver's connection after a cancelled transaction, but it takes the
// wrapper for a driver that can be trusted with it.
type unvalidatedTx struct {
	driver.Tx
	ctx context.Context
}

func (t unvalidatedTx) Rollback() error {
	err := t.Tx.Rollback()
	if t.ctx.Err() != nil {
		return errors.Join(err, driver.ErrBadConn)
	}
	return err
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
	if c.condition == closed {
		return driver.ErrBadConn
	}
	if pinger, ok := c.inner.(driver.Pinger); ok {
		return pinger.Ping(ctx)
	}
	return nil
}

// IsValid is the only call that a connection gets when it returns to the pool.
func (c *wrappedConn) IsValid() bool {
	validator, ok := c.inner.(driver.Validator)
	return c.condition == reusable && (!ok || validator.IsValid())
}

func (c *wrappedConn) ResetSession(ctx context.Context) error {
	// After a BEGIN in SQL text, a connection can return to the pool inside its transaction.
	if c.condition != reusable || (c.scope != nil && c.scope.lost() != nil) {
		return driver.ErrBadConn
	}
	if resetter, ok := c.inner.(driver.SessionResetter); ok {
		return resetter.ResetSession(ctx)
	}
	return nil
}

func (c *wrappedConn) Close() error {
	defer c.letGo(RolledBack)
	return c.closeInner()
}

func (c *wrappedConn) closeInner() error {
	was := c.condition
	if c.condition = closed; was == closed {
		return nil
	}
	// Under stdlib.GetPoolConnector, Close only returns the session to a pgxpool. A retired session
	// must really end, so close pgx's own connection first.
	if was == retired {
		if pgx := pgConnOf(belowTracers(c.inner)); pgx != nil {
			ctx, cancel := forCleanup(context.Background())
			defer cancel()
			pgx.Close(ctx)
		}
	}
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
