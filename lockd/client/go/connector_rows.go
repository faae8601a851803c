// The result of a fenced query, whose statement lasts until the last row.

package lockd

import (
	"bytes"
	"cmp"
	"database/sql/driver"
	"io"
	"reflect"
)

const (
	// readAheadBytes bounds the rows that an autocommit query reads before it returns.
	readAheadBytes = 4 << 20
	// valueBytes estimates the memory of a value apart from its text.
	valueBytes = 32
)

type wrappedRows struct {
	inner      driver.Rows
	closeInner func() error
	leave      func(error) error // nil once the statement has ended
	result     error             // of leave

	// The columns are copied, because a driver may forget them when its rows are closed.
	names   []string
	columns []column
	ahead   [][]driver.Value
	isAtEnd bool // the driver has returned the last row of the current result set
}

type column struct {
	scanType                 reflect.Type
	typeName                 string
	length, precision, scale int64
	nullable                 bool

	hasLength, hasPrecision, hasNullable bool
}

func (r *wrappedRows) open(inner driver.Rows, closeInner func() error) {
	r.inner, r.closeInner, r.ahead, r.isAtEnd = inner, closeInner, nil, false
	r.names = inner.Columns()
	r.columns = make([]column, len(r.names))
	for i := range r.columns {
		c := &r.columns[i]
		c.scanType = reflect.TypeFor[any]()
		if typed, ok := inner.(driver.RowsColumnTypeScanType); ok {
			c.scanType = typed.ColumnTypeScanType(i)
		}
		if typed, ok := inner.(driver.RowsColumnTypeDatabaseTypeName); ok {
			c.typeName = typed.ColumnTypeDatabaseTypeName(i)
		}
		if typed, ok := inner.(driver.RowsColumnTypeLength); ok {
			c.length, c.hasLength = typed.ColumnTypeLength(i)
		}
		if typed, ok := inner.(driver.RowsColumnTypePrecisionScale); ok {
			c.precision, c.scale, c.hasPrecision = typed.ColumnTypePrecisionScale(i)
		}
		if typed, ok := inner.(driver.RowsColumnTypeNullable); ok {
			c.nullable, c.hasNullable = typed.ColumnTypeNullable(i)
		}
	}
}

// readAhead commits a query with a short result before the caller sees a row. Callers of
// INSERT .. RETURNING often read one row and drop the error of Close.
func (r *wrappedRows) readAhead() error {
	for size := 0; size < readAheadBytes; size += valueBytes * (len(r.names) + 1) {
		row := make([]driver.Value, len(r.names))
		if err := r.read(row); err != nil {
			return r.result
		}
		for i, value := range row {
			switch value := value.(type) {
			case []byte: // belongs to the driver, which reuses it
				row[i], size = bytes.Clone(value), size+len(value)
			case string:
				size += len(value)
			}
		}
		r.ahead = append(r.ahead, row)
	}
	return nil
}

func (r *wrappedRows) Next(row []driver.Value) error {
	if len(r.ahead) == 0 {
		return r.read(row)
	}
	copy(row, r.ahead[0])
	r.ahead = r.ahead[1:]
	return nil
}

func (r *wrappedRows) read(row []driver.Value) error {
	return r.advance(func() error { return driverNext(r.inner, row) })
}

// advance moves the driver to its next row, and ends the statement after the last one.
func (r *wrappedRows) advance(next func() error) error {
	if r.leave != nil && !r.isAtEnd {
		switch err := next(); {
		case err == nil:
			return nil
		case err != io.EOF:
			r.finish(err)
		case !r.HasNextResultSet():
			r.finish(nil)
		}
		r.isAtEnd = true
	}
	return cmp.Or(r.result, io.EOF)
}

func (r *wrappedRows) HasNextResultSet() bool {
	sets, ok := r.inner.(driver.RowsNextResultSet)
	return ok && r.leave != nil && sets.HasNextResultSet()
}

func (r *wrappedRows) NextResultSet() error {
	err := io.EOF
	if sets, ok := r.inner.(driver.RowsNextResultSet); ok && r.leave != nil {
		err = sets.NextResultSet()
	}
	switch err {
	case nil:
		r.open(r.inner, r.closeInner)
		return nil
	case io.EOF:
		return cmp.Or(r.finish(nil), io.EOF)
	}
	return r.finish(err)
}

func (r *wrappedRows) Close() error { return r.finish(nil) }

// finish ends the statement. Only the first call counts.
func (r *wrappedRows) finish(err error) (result error) {
	if leave := r.leave; leave != nil {
		r.leave = nil
		failed := errInterrupted
		defer func() {
			r.result = leave(cmp.Or(err, failed))
			result = r.result
		}()
		if r.closeInner == nil {
			failed = nil
		} else {
			failed = r.closeInner()
		}
	}
	return r.result
}

func (r *wrappedRows) Columns() []string { return r.names }

func (r *wrappedRows) ColumnTypeScanType(i int) reflect.Type { return r.columns[i].scanType }

func (r *wrappedRows) ColumnTypeDatabaseTypeName(i int) string { return r.columns[i].typeName }

func (r *wrappedRows) ColumnTypeLength(i int) (int64, bool) {
	return r.columns[i].length, r.columns[i].hasLength
}

func (r *wrappedRows) ColumnTypePrecisionScale(i int) (int64, int64, bool) {
	return r.columns[i].precision, r.columns[i].scale, r.columns[i].hasPrecision
}

func (r *wrappedRows) ColumnTypeNullable(i int) (bool, bool) {
	return r.columns[i].nullable, r.columns[i].hasNullable
}
