// The statements with which a wrapped pool fences a transaction in MariaDB and MySQL.

package lockd

import "database/sql/driver"

// These servers end a transaction on their own: a deadlock rolls it back, and DDL commits it. A
// savepoint shows whether a transaction is open.
const (
	setSavepoint     = "SAVEPOINT lockd_fenced"
	releaseSavepoint = "RELEASE SAVEPOINT lockd_fenced"
	noSuchSavepoint  = "42000"
)

// setTransactionTickets uses a literal, because the gateway does not take this statement prepared.
func setTransactionTickets(tickets string) string {
	return "SET @fence_transaction_ticket = '" + tickets + "'"
}

// checkAccepted reads the answer to setTransactionTickets. A gateway reports the accepted tickets
// as affected rows, and a bare server reports none.
func checkAccepted(result driver.Result, err error) error {
	if err != nil {
		return err
	}
	if accepted, err := result.RowsAffected(); err != nil || accepted > 0 {
		return err
	}
	return ErrNoGateway
}
