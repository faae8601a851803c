// The errors that callers can test for.

package lockd

import (
	"errors"
	"fmt"
)

// Errors of the client. Test for them with [errors.Is].
var (
	// ErrInvalid reports a mistake in the configuration or in the arguments of a call.
	ErrInvalid = errors.New("lockd: invalid input")
	// ErrUnavailable reports that the cell did not answer in time. A retry may succeed.
	ErrUnavailable = errors.New("lockd: the cell is unavailable")
	// ErrRefused reports that the cell refused a request, or that the client and the nodes do not
	// accept each other's certificates.
	ErrRefused = errors.New("lockd: refused")
	// ErrDeadlock reports that a wait could never end: a wait under an [Owner], or a wait for a
	// lock that the caller's own fenced transaction keeps.
	ErrDeadlock = errors.New("lockd: deadlock")
	// ErrLocked reports that a lock was not free, and the caller did not want to wait.
	ErrLocked = errors.New("lockd: the lock is not free")
	// ErrNoLeader reports that an election has no leader at present.
	ErrNoLeader = errors.New("lockd: the election has no leader")
	// ErrClosed reports that [Client.Close] was called.
	ErrClosed = errors.New("lockd: the client is closed: connect a new one")
	// ErrUnlocked reports that [Lock.Unlock] was called.
	ErrUnlocked = errors.New("lockd: the lock was unlocked by this program")
	// ErrLost reports that a lock ended before it was unlocked. The error is also an
	// [ErrRefused] if the lease ran out while a node refused this client.
	ErrLost = errors.New("lockd: the lock is lost")
	// ErrNotHeld reports that the cell no longer lists the grant. It is also an [ErrLost].
	ErrNotHeld = fmt.Errorf("%w: the cell has taken it away", ErrLost)
	// ErrHeldTooLong reports that the limit of [AtMost] has passed. It is also an [ErrLost].
	ErrHeldTooLong = fmt.Errorf("%w: it was held longer than its limit", ErrLost)
	// ErrNoLock reports that a wrapped pool has refused a statement, because its context has neither
	// a lock nor [WithoutLocks], or has outlived the block of [Client.WithLock].
	ErrNoLock = errors.New("lockd: the statement has no lock, and did not run")
)

// Errors of fenced transactions. They wrap the driver's error too, so [errors.As] finds it.
var (
	// ErrStale is the gateway's FN001. It is also an [ErrLost].
	ErrStale = fmt.Errorf("%w: the fence has admitted a newer holder", ErrLost)
	// ErrNoTicket is the gateway's FN002. By default the gateway requires no tickets, and passes
	// a write that has none.
	ErrNoTicket = errors.New("lockd: the write needs the ticket of a lock that covers it")
	// ErrInvalidTicket is the gateway's FN003: the ticket is of a shared lock or of another cell.
	ErrInvalidTicket = errors.New("lockd: the ticket is not valid for this gateway: " +
		"use an exclusive lock of the gateway's cell")
	// ErrFenceUnavailable is the gateway's FN004, the only refusal that is worth a retry.
	ErrFenceUnavailable = errors.New(
		"lockd: the gateway cannot check the ticket now, so try the refused work again")
	// ErrMisplacedTicket is the gateway's FN005. The gateway's message names the cause, such as an
	// old snapshot, a text that spans transactions, or a superuser's session.
	ErrMisplacedTicket = errors.New("lockd: the gateway cannot fence this work")
	// ErrNoGateway reports a connection that leads to the database itself, or a wrapped pool whose
	// gateway cannot fence whole transactions. The work has not run.
	ErrNoGateway = errors.New("lockd: no gateway accepted the ticket: connect through a gateway")
	// ErrCommitUnknown reports a commit that was not confirmed, and may have taken effect.
	ErrCommitUnknown = errors.New(
		"lockd: the commit may or may not have happened, so read the data before you repeat the work")
	// ErrRolledBack reports work that returned nil although the server had rolled it back.
	ErrRolledBack = errors.New("lockd: the transaction was rolled back")
)

// errorf adds details to one of the errors above.
func errorf(kind error, format string, arguments ...any) error {
	return fmt.Errorf("%w: %w", kind, fmt.Errorf(format, arguments...))
}
