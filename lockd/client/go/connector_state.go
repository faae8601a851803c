// The state of a wrapped connection and its transitions. Nothing here calls the driver.

package lockd

// A transactionState describes a connection's current transaction or autocommit statement.
type transactionState struct {
	phase phase
	// hasTx reports that the connection has a *sql.Tx, until whose end the locks stay in the scope.
	// Without one, SQL text may still have begun a transaction.
	hasTx bool

	scope      *scope  // nil while no lock has joined
	tickets    string  // the tickets that the server's transaction has
	earlier    Outcome // of the statements that may have committed before the scope's end
	hasWritten bool
}

// A phase is the wrapper's knowledge of the server's transaction. A statement's keywords or its
// failure can only put the phase in doubt. The server is asked when a lock next needs the answer.
type phase int

const (
	// idle means that the server has no transaction.
	idle phase = iota
	// alone means that an autocommit statement is in progress, or its rows are being read.
	alone
	// inTransaction means that the server has a transaction of the application.
	inTransaction
	// wasIdle follows idle after a statement that may have begun a transaction.
	wasIdle
	// wasInTransaction follows inTransaction after a statement that may have ended the transaction
	// or its tickets.
	wasInTransaction
)

// isOpen reports whether the application had a transaction when the phase was last certain.
func (p phase) isOpen() bool {
	return p == inTransaction || p == wasInTransaction
}

func (p phase) isInDoubt() bool {
	return p == wasIdle || p == wasInTransaction
}

// doubted returns the phase after a statement that may have begun or ended a transaction.
func (p phase) doubted() phase {
	switch p {
	case idle:
		return wasIdle
	case inTransaction:
		return wasInTransaction
	}
	return p
}

// confirm records the server's answer to the question whether it has a transaction.
func (t *transactionState) confirm(isOpen bool) {
	if t.phase = idle; isOpen {
		t.phase = inTransaction
	}
}

// A condition says whether a connection can be used again.
type condition int

const (
	reusable condition = iota
	// retired means that work was refused after a loss. That work may have been the release of an
	// advisory lock, so the session must end once the application has returned the connection.
	retired
	// closed means that the driver's connection is closed, as after a failure to end its tickets.
	closed
)
