// Calls a driver as database/sql would, whichever of the optional interfaces it has.

package lockd

import (
	"cmp"
	"context"
	"database/sql/driver"
	"fmt"
)

func driverExec(
	ctx context.Context, conn driver.Conn, text string, values ...driver.NamedValue,
) (driver.Result, error) {
	if execer, ok := conn.(driver.ExecerContext); ok {
		if result, err := execer.ExecContext(ctx, text, values); err != driver.ErrSkip {
			return result, err
		}
	}
	stmt, err := driverPrepare(ctx, conn, text)
	if err != nil {
		return nil, err
	}
	defer stmt.Close()
	return execPrepared(ctx, stmt, values)
}

// driverQuery also returns a function that closes the rows, and their statement if they have one.
func driverQuery(
	ctx context.Context, conn driver.Conn, text string, values ...driver.NamedValue,
) (driver.Rows, func() error, error) {
	if queryer, ok := conn.(driver.QueryerContext); ok {
		if rows, err := queryer.QueryContext(ctx, text, values); err != driver.ErrSkip {
			return rows, func() error { return rows.Close() }, err
		}
	}
	stmt, err := driverPrepare(ctx, conn, text)
	if err != nil {
		return nil, nil, err
	}
	rows, err := queryPrepared(ctx, stmt, values)
	if err != nil {
		stmt.Close()
	}
	return rows, func() error { defer stmt.Close(); return rows.Close() }, err
}

// driverText returns the first value of a query's result, or "" for NULL.
func driverText(ctx context.Context, conn driver.Conn, query string) (text string, err error) {
	rows, closeRows, err := driverQuery(ctx, conn, query)
	if err != nil {
		return "", err
	}
	row := make([]driver.Value, max(len(rows.Columns()), 1))
	if err = driverNext(rows, row); row[0] != nil {
		text = fmt.Sprintf("%s", row[0])
	}
	return text, cmp.Or(err, closeRows())
}

// driverNext reads a row. The Next of a [driver.RowsColumnScanner] need not work.
func driverNext(rows driver.Rows, row []driver.Value) error {
	scanner, ok := rows.(driver.RowsColumnScanner)
	if !ok {
		return rows.Next(row)
	}
	if err := scanner.NextRow(); err != nil {
		return err
	}
	for i := range row {
		var value any
		if err := scanner.ScanColumn(driver.ScanContext{}, i, &value); err != nil {
			return err
		}
		row[i] = value
	}
	return nil
}

func driverPrepare(ctx context.Context, conn driver.Conn, text string) (driver.Stmt, error) {
	if preparer, ok := conn.(driver.ConnPrepareContext); ok {
		return preparer.PrepareContext(ctx, text)
	}
	return conn.Prepare(text)
}

func execPrepared(
	ctx context.Context, stmt driver.Stmt, values []driver.NamedValue,
) (driver.Result, error) {
	if execer, ok := stmt.(driver.StmtExecContext); ok {
		return execer.ExecContext(ctx, values)
	}
	//lint:ignore SA1019 The COPY statement of lib/pq has no other method.
	return withoutNames(ctx, values, stmt.Exec)
}

func queryPrepared(
	ctx context.Context, stmt driver.Stmt, values []driver.NamedValue,
) (driver.Rows, error) {
	if queryer, ok := stmt.(driver.StmtQueryContext); ok {
		return queryer.QueryContext(ctx, values)
	}
	//lint:ignore SA1019 The statements of older versions of lib/pq have no other method.
	return withoutNames(ctx, values, stmt.Query)
}

func withoutNames[T any](
	ctx context.Context, named []driver.NamedValue, call func([]driver.Value) (T, error),
) (none T, err error) {
	values := make([]driver.Value, len(named))
	for i, value := range named {
		if values[i] = value.Value; value.Name != "" {
			return none, errorf(ErrInvalid, "the driver takes no named parameters: pass them in order")
		}
	}
	if ctx.Err() != nil {
		return none, ctx.Err()
	}
	return call(values)
}
