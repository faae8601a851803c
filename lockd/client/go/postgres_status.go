// Reads the state of a PostgreSQL connection from its driver, to save a query before each commit.
// This module cannot import the drivers, so it uses reflection. A driver or wrapper that lacks one
// of the expected members gets that query instead.

package lockd

import (
	"database/sql/driver"
	"reflect"
)

// idleStatus is the protocol's status of a session that is in no transaction.
const idleStatus = 'I'

// A postgresStatus is a driver's view of its connection. The zero value means that it is unknown.
type postgresStatus struct {
	// ready reports that a COMMIT would be sent: the connection is neither closed nor busy.
	ready bool
	// idle reports that no transaction was open at the server's last answer.
	idle bool
}

// A pgConn is the *pgconn.PgConn below a connection of pgx.
type pgConn interface {
	IsClosed() bool
	IsBusy() bool
	TxStatus() byte
}

// pgConnOf returns the pgConn of a *pgx.Conn, or nil.
func pgConnOf(conn any) pgConn {
	found, _ := get(conn, "PgConn").(pgConn)
	return found
}

func statusOfPgx(conn pgConn) postgresStatus {
	return postgresStatus{!conn.IsClosed() && !conn.IsBusy(), conn.TxStatus() == idleStatus}
}

// statusOfDriver knows the database/sql drivers of pgx and lib/pq.
func statusOfDriver(conn driverConn) postgresStatus {
	if inner := pgConnOf(get(conn, "Conn")); inner != nil {
		return statusOfPgx(inner)
	}
	validator, ok := conn.(driver.Validator)
	if status := pqStatus(conn); ok && status.CanUint() {
		return postgresStatus{validator.IsValid(), status.Uint() == idleStatus}
	}
	return postgresStatus{}
}

// pqStatus returns the field with lib/pq's transaction status, or the zero Value.
func pqStatus(conn driverConn) reflect.Value { return peek(reflect.ValueOf(conn), "txnStatus") }

// ownsConnection reports whether a pgx.Tx is known to be open. After a Commit or Rollback by the
// work, another goroutine may have the connection.
func ownsConnection(tx any) bool {
	value := reflect.ValueOf(tx)
	if pooled := peek(value, "t"); pooled.Kind() == reflect.Interface {
		value = pooled.Elem()
	}
	closed := peek(value, "closed")
	return closed.Kind() == reflect.Bool && !closed.Bool()
}

// peek returns a field of a struct for reading, or the zero Value.
func peek(pointer reflect.Value, name string) reflect.Value {
	if value := reflect.Indirect(pointer); value.Kind() == reflect.Struct {
		if found, ok := value.Type().FieldByName(name); ok && len(found.Index) == 1 {
			return value.Field(found.Index[0])
		}
	}
	return reflect.Value{}
}

// get returns the result of a method without parameters, or nil if there is none.
func get(receiver any, name string) any {
	if receiver == nil {
		return nil
	}
	method := reflect.ValueOf(receiver).MethodByName(name)
	if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
		return nil
	}
	if result := method.Call(nil)[0]; !result.IsZero() {
		return result.Interface()
	}
	return nil
}
