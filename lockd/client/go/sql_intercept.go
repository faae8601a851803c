// Places an sqlTransaction between a *sql.Tx and its driver. This is the only file that uses
// unexported fields of another package. It exists for released programs, which call Fenced and
// Fence on the pool of a plain sql.Open.
//
// The work gets a real *sql.Tx of the application's pool, because libraries and Tx.Stmt accept
// nothing else. database/sql has no hook for the end of a transaction, does not tell afterwards
// whether it was committed, and offers no moment between closing its rows and the commit, which is
// the only safe one for a check. Each field is looked up by name and checked by type. If one is
// missing, Fenced and Fence report that before the work runs.

package lockd

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"reflect"
	"sync"
)

var errNotIntercepted = errorf(ErrInvalid, "this Go release hides the end of a transaction, so "+
	"its lock cannot be kept until then: open the pool with lockd.Open or lockd.NewConnector")

type readLocker interface {
	RLock()
	RUnlock()
}

// intercepting serializes the calls of intercept, so that a transaction gets one sqlTransaction.
var intercepting sync.Mutex

// intercept installs t in its *sql.Tx and returns t, or returns the one that is already installed.
func intercept(t *sqlTransaction) (*sqlTransaction, error) {
	tx := reflect.ValueOf(t.tx)
	closing, hasLock := field(tx, "closemu").(readLocker)
	done, hasDone := field(tx, "done").(interface{ Load() bool })
	slot, hasSlot := field(tx, "txi").(*driver.Tx)
	dc := field(tx, "dc")
	if !hasLock || !hasDone || !hasSlot || dc == nil || poolOf(t.tx) == nil {
		return nil, errNotIntercepted
	}
	// Commit and Rollback set done, and wait for this lock before they use the other fields.
	if done.Load() {
		return nil, errTransactionOver
	}
	closing.RLock()
	defer closing.RUnlock()
	if done.Load() {
		return nil, errTransactionOver
	}
	intercepting.Lock()
	defer intercepting.Unlock()
	if installed, ok := (*slot).(*sqlTransaction); ok {
		return installed, nil
	}
	if conn, ok := field(reflect.ValueOf(dc).Elem(), "ci").(*driver.Conn); ok {
		t.conn = *conn
	}
	if t.conn == nil {
		return nil, errNotIntercepted
	}
	t.inner, *slot = *slot, t
	return t, nil
}

// interceptOwn is intercept for a transaction that Fenced has begun. It rolls back after a failure.
func interceptOwn(t *sqlTransaction) (transaction, error) {
	if _, err := intercept(t); err != nil {
		t.tx.Rollback()
		return nil, cmp.Or(t.ctx.Err(), err)
	}
	return t, nil
}

// poolOf returns the pool of a transaction, or nil.
func poolOf(tx *sql.Tx) *sql.DB {
	if db, ok := field(reflect.ValueOf(tx), "db").(**sql.DB); ok {
		return *db
	}
	return nil
}

// field returns a pointer to a field of the struct that pointer leads to, or nil.
func field(pointer reflect.Value, name string) any {
	if pointer.Kind() != reflect.Pointer || pointer.Elem().Kind() != reflect.Struct {
		return nil
	}
	found := pointer.Elem().FieldByName(name)
	if !found.IsValid() {
		return nil
	}
	return reflect.NewAt(found.Type(), found.Addr().UnsafePointer()).Interface()
}
