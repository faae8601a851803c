// The result of a fenced query, for a driver that scans columns into their destinations itself.

package lockd

import (
	"database/sql"
	"database/sql/driver"
	"reflect"
	"time"
)

var errNoRow = errorf(ErrInvalid, "there is no row to scan: check the result of Next")

// scanningRows passes on a [driver.RowsColumnScanner].
type scanningRows struct {
	*wrappedRows
	scanner driver.RowsColumnScanner
	conn    driver.Conn
	row     []driver.Value // the current row if it was read ahead, and otherwise nil
}

// withScanner returns rows that are a [driver.RowsColumnScanner] if the driver's rows are one.
func withScanner(rows *wrappedRows, conn driver.Conn) driver.Rows {
	if scanner, ok := rows.inner.(driver.RowsColumnScanner); ok {
		return &scanningRows{wrappedRows: rows, scanner: scanner, conn: conn}
	}
	return rows
}

func (r *scanningRows) NextRow() error {
	if len(r.ahead) == 0 {
		r.row = nil
		return r.advance(r.scanner.NextRow)
	}
	r.row, r.ahead = r.ahead[0], r.ahead[1:]
	return nil
}

func (r *scanningRows) ScanColumn(ctx driver.ScanContext, i int, destination any) error {
	switch {
	case r.row != nil:
		return r.scanReadAhead(ctx, i, destination)
	case r.leave == nil || r.isAtEnd:
		return errNoRow
	}
	return r.scanner.ScanColumn(ctx, i, destination)
}

// scanReadAhead scans a column of a row that the driver has already passed.
func (r *scanningRows) scanReadAhead(ctx driver.ScanContext, i int, destination any) error {
	if needsDriver(destination) {
		if types := pgxTypeMapOf(belowTracers(r.conn)); types != nil {
			return pgxScan(types, r.columns[i].typeName, r.row[i], destination)
		}
	}
	return sql.ConvertAssign(ctx, destination, r.row[i])
}

// needsDriver reports whether a destination is a collection or a struct that database/sql cannot
// fill.
func needsDriver(destination any) bool {
	pointer := reflect.ValueOf(destination)
	if pointer.Kind() != reflect.Pointer || pointer.IsNil() {
		return false
	}
	target := pointer.Type()
	// A named pointer type can point to itself, so stop at one.
	for ; target.Kind() == reflect.Pointer && target.Name() == ""; target = target.Elem() {
		if target.Implements(reflect.TypeFor[sql.Scanner]()) {
			return false
		}
	}
	switch target.Kind() {
	case reflect.Array, reflect.Map:
		return true
	case reflect.Slice:
		return target.Elem().Kind() != reflect.Uint8
	case reflect.Struct:
		return !target.ConvertibleTo(reflect.TypeFor[time.Time]())
	}
	return false
}
