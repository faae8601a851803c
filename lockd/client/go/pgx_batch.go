// Sends several queries in one round trip through pgx, whose types this module cannot name.

package lockd

import (
	"context"
	"fmt"
	"reflect"
	"slices"
)

// A pgxBatch is a *pgconn.Batch. A *pgx.Batch would prepare all its queries first, and so take the
// transaction's snapshot before the gateway has admitted the tickets.
type pgxBatch struct {
	exec    reflect.Value // the connection's ExecBatch
	queries pgconnBatch
}

type pgconnBatch interface {
	ExecParams(sql string, values [][]byte, types []uint32, formats, resultFormats []int16)
}

// newPgxBatch returns nil if the connection has no batches.
func newPgxBatch(conn pgConn) *pgxBatch {
	if conn == nil {
		return nil
	}
	exec := reflect.ValueOf(conn).MethodByName("ExecBatch")
	if !exec.IsValid() {
		return nil
	}
	queries, ok := reflect.New(exec.Type().In(1).Elem()).Interface().(pgconnBatch)
	if !ok {
		return nil
	}
	return &pgxBatch{exec, queries}
}

func (b *pgxBatch) queue(query string, values ...[]byte) {
	b.queries.ExecParams(query, values, nil, nil, nil)
}

// scan runs the queries, and stores all values of their results in order.
func (b *pgxBatch) scan(ctx context.Context, targets ...*string) error {
	reader := b.exec.Call([]reflect.Value{reflect.ValueOf(ctx), reflect.ValueOf(b.queries)})[0]
	returned := reader.MethodByName("ReadAll").Call(nil)
	if err, failed := returned[1].Interface().(error); failed {
		return err
	}
	var values [][]byte
	for _, result := range returned[0].Seq2() {
		rows, _ := peek(result, "Rows").Interface().([][][]byte)
		values = append(values, slices.Concat(rows...)...)
	}
	if len(values) != len(targets) {
		const text = "lockd: internal error: the server answered the tickets with %d values, " +
			"not %d; report this as a bug in lockd"
		return fmt.Errorf(text, len(values), len(targets))
	}
	for i, value := range values {
		*targets[i] = string(value)
	}
	return nil
}
