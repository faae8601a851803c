// Calls exported methods of pgx by name, because this module cannot import their types.

package lockd

import (
	"context"
	"reflect"
	"strconv"
	"strings"
)

// A pgConn is the *pgconn.PgConn below a connection of pgx.
type pgConn interface {
	TxStatus() byte
	Close(context.Context) error
}

// pgConnOf returns the pgConn of a pgx.Tx or of pgx's connection for database/sql, or nil.
func pgConnOf(owner any) pgConn {
	found, _ := get(get(owner, "Conn"), "PgConn").(pgConn)
	return found
}

// pgConnText runs a statement and returns its first value, if any. Unlike a query of pgx, it hides
// the statement from tracers, and does not prepare it first, which could take the snapshot.
func pgConnText(ctx context.Context, conn pgConn, text string, values ...string) (string, error) {
	var parameters [][]byte
	for _, value := range values {
		parameters = append(parameters, []byte(value))
	}
	var formats []int16
	reader := call(conn, "ExecParams", ctx, text, parameters, []uint32(nil), formats, formats)[0]
	result := call(reader.Interface(), "Read")[0].Elem()
	err, _ := result.FieldByName("Err").Interface().(error)
	if rows := result.FieldByName("Rows").Interface().([][][]byte); len(rows) > 0 && len(rows[0]) > 0 {
		return string(rows[0][0]), err
	}
	return "", err
}

// A pgxTypeMap is the *pgtype.Map of a connection of pgx.
type pgxTypeMap interface {
	Encode(oid uint32, format int16, value any, buffer []byte) ([]byte, error)
	Scan(oid uint32, format int16, source []byte, destination any) error
}

// pgxTypeMapOf returns the type map of pgx's connection for database/sql, or nil.
func pgxTypeMapOf(conn any) pgxTypeMap {
	found, _ := get(get(conn, "Conn"), "TypeMap").(pgxTypeMap)
	return found
}

// pgxScan converts a column's value as pgx would have converted the server's text.
func pgxScan(types pgxTypeMap, typeName string, value, destination any) error {
	const textFormat = 0
	oid, _ := strconv.ParseUint(typeName, 10, 32) // pgx names an unknown type by its OID
	if found := call(types, "TypeForName", strings.ToLower(typeName)); found[1].Bool() {
		oid = found[0].Elem().FieldByName("OID").Uint()
	}
	text, err := types.Encode(uint32(oid), textFormat, value, []byte{}) // nil would stand for NULL
	if err != nil {
		return err
	}
	return types.Scan(uint32(oid), textFormat, text, destination)
}

// pgxExec calls Tx.Exec, which prepares no statement, and so takes a text of several.
func pgxExec(ctx context.Context, tx any, text string) error {
	results := call(tx, "Exec", ctx, text)
	if len(results) == 0 {
		return notPgx(tx)
	}
	err, _ := results[len(results)-1].Interface().(error)
	return err
}

// isTxClosed recognises pgx.ErrTxClosed.
func isTxClosed(err error) bool {
	return err != nil && strings.Contains(err.Error(), "tx is closed")
}

// call returns the results of a method, or nil if there is no such method.
func call(receiver any, name string, arguments ...any) []reflect.Value {
	if receiver == nil {
		return nil
	}
	method := reflect.ValueOf(receiver).MethodByName(name)
	if !method.IsValid() || (!method.Type().IsVariadic() && method.Type().NumIn() != len(arguments)) {
		return nil
	}
	var values []reflect.Value
	for _, argument := range arguments {
		values = append(values, reflect.ValueOf(argument))
	}
	return method.Call(values)
}

// get returns the result of a method without parameters, or nil if there is none.
func get(receiver any, name string) any {
	if results := call(receiver, name); len(results) == 1 && !results[0].IsZero() {
		return results[0].Interface()
	}
	return nil
}
