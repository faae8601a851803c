// Classifies the errors of fenced work: their outcomes, and the gateway's refusals.

package lockd

import (
	"cmp"
	"errors"
	"regexp"
	"strings"
)

// An Outcome says what became of fenced work.
type Outcome int

// The outcomes. If the transactions under one lock differ, the lock has the latest in this list.
const (
	// RolledBack means that no fenced work was committed, so that work can be repeated. It says
	// nothing about other effects, such as a mail, or a statement that lacked the lock's context.
	RolledBack Outcome = iota
	// Committed means that a transaction under the lock has committed, but it may have been only
	// a read. After an error, check the data before you repeat or drop the work.
	Committed
	// Unknown means that the work may have taken effect. Read the data before repeating it.
	Unknown
)

func (o Outcome) String() string {
	switch o {
	case RolledBack:
		return "rolled back"
	case Committed:
		return "committed"
	}
	return "unknown"
}

// OutcomeOf returns the outcome that an error reports, and [Committed] for nil. The result of
// [FencedPgx], of [FencedRedis] or of a failed acquisition concerns that call. A loss from
// [Lock.Err] and an error of [Lock.Unlock] concern all fenced work under the lock, as do the result
// of [Client.WithLock] and lockd's own errors on a wrapped pool.
//
// [RolledBack] needs evidence. The outcome is [Unknown] for an error from elsewhere, for one that
// was wrapped without %w, and for a lock under which lockd has seen no work.
func OutcomeOf(err error) Outcome {
	if err == nil {
		return Committed
	} else if outcome, isMarked := markOf(err); isMarked {
		return outcome
	}
	return Unknown
}

// RefusalOf returns the gateway's refusal in a driver's error: [ErrStale], [ErrNoTicket],
// [ErrInvalidTicket], [ErrFenceUnavailable] or [ErrMisplacedTicket]. It returns nil for every other
// error. If the driver reports no SQLSTATE, it looks for the code in the text.
func RefusalOf(err error) error {
	if err == nil {
		return nil
	}
	for _, refusal := range refusals {
		if errors.Is(err, refusal) {
			return refusal
		}
	}
	return refusals[errorCode(err)]
}

var refusals = map[string]error{
	"FN001": ErrStale, "FN002": ErrNoTicket, "FN003": ErrInvalidTicket,
	"FN004": ErrFenceUnavailable, "FN005": ErrMisplacedTicket,
}

var (
	// mysqlError matches the errors of go-sql-driver, which have no method for their SQLSTATE. Before
	// its version 1.7 they have only a number.
	mysqlError     = regexp.MustCompile(`(?:^|: |\n)Error (\d+)(?: \((\w{5})\))?: `)
	statesByNumber = map[string]string{"1213": "40001", "1305": noSuchSavepoint, "1927": "70100"}
	refusalInText  = regexp.MustCompile(`(?m)\bFENCED (FN\d{3})\b|\((FN\d{3})\)(?:$|[ :;])`)
)

// errorCode returns the SQLSTATE of a server's error or the code of a refusal, and otherwise "".
func errorCode(err error) string {
	if err == nil {
		return ""
	}
	var coded interface{ SQLState() string }
	var ofBun interface{ Field(byte) string }
	var ofOldPq interface{ Get(byte) string }
	switch {
	case errors.As(err, &coded):
		return coded.SQLState()
	case errors.As(err, &ofBun):
		return ofBun.Field('C')
	case errors.As(err, &ofOldPq):
		return ofOldPq.Get('C')
	}
	var refusal string
	if match := refusalInText.FindStringSubmatch(err.Error()); match != nil {
		refusal = match[1] + match[2]
	}
	if match := mysqlError.FindStringSubmatch(err.Error()); match != nil {
		return cmp.Or(match[2], refusal, statesByNumber[match[1]], "HY000")
	}
	return refusal
}

var advice = map[Outcome]string{
	RolledBack: "that concerns earlier work only: this call was rolled back, and can be repeated",
	Committed: "fenced work has committed, so do not repeat it blindly, although the job may be " +
		"unfinished: the transaction may have been only a read, so check the data before you " +
		"repeat or drop the work",
	Unknown: "the outcome of fenced work is unknown, so read the data before you repeat it",
}

// adviceAfterRefusal follows a refusal that tells the caller to send the refused work again.
var adviceAfterRefusal = map[Outcome]string{
	Committed: "earlier fenced work has committed, so do not repeat that part, or drop it, before " +
		"you check the data: it may have been only a read",
	Unknown: "earlier fenced work may have committed, so read the data before you repeat that part",
}

type outcomeError struct {
	error
	outcome Outcome
}

func (e *outcomeError) Error() string {
	text, refusal := e.error.Error(), RefusalOf(e.error)
	if inner, _ := markOf(e.error); max(e.outcome, inner) == RolledBack {
		return text
	}
	canResend := refusal == ErrFenceUnavailable || refusal == ErrMisplacedTicket ||
		errors.Is(e.error, ErrNoLock)
	if e.outcome == RolledBack || !canResend {
		return text + "; " + advice[e.outcome]
	}
	// A library may have quoted the statement's error, whose advice this outcome includes.
	for outcome := Committed; outcome <= e.outcome; outcome++ {
		text = strings.ReplaceAll(text, "; "+adviceAfterRefusal[outcome], "")
	}
	return text + "; " + adviceAfterRefusal[e.outcome]
}

func (e *outcomeError) Unwrap() error { return e.error }

// markOf returns the outcome that lockd has attached to an error, or else RolledBack and false. Of
// joined errors, the latest outcome counts.
func markOf(err error) (outcome Outcome, isMarked bool) {
	switch wrapper := err.(type) {
	case *outcomeError:
		if wrapper.outcome == Committed && errors.Is(err, ErrCommitUnknown) {
			return Unknown, true
		}
		return wrapper.outcome, true
	case interface{ Unwrap() error }:
		return markOf(wrapper.Unwrap())
	case interface{ Unwrap() []error }:
		for _, inner := range wrapper.Unwrap() {
			found, ok := markOf(inner)
			outcome, isMarked = max(outcome, found), isMarked || ok
		}
		return outcome, isMarked
	}
	if errors.Is(err, ErrCommitUnknown) {
		return Unknown, true
	}
	return RolledBack, err == ErrLocked // only a failed acquisition returns it
}

// withOutcome marks an error with an outcome. It leaves an error that has this mark unchanged.
func withOutcome(err error, outcome Outcome) error {
	if found, isMarked := markOf(err); err == nil || (isMarked && found == outcome) {
		return err
	}
	if marked, ok := err.(*outcomeError); ok {
		return withOutcome(marked.error, outcome) // replaces the advice
	}
	return &outcomeError{err, outcome}
}

// afterWork is withOutcome for the error of a lock, whose outcome can only advance.
func afterWork(err error, outcome Outcome) error {
	found, _ := markOf(err)
	return withOutcome(err, max(outcome, found))
}

// withoutEvidence is for the error of work that lockd has not seen. It keeps the rollback of one
// inner call from standing for all of that work.
func withoutEvidence(err error) error {
	if OutcomeOf(err) == RolledBack {
		return withOutcome(err, Unknown)
	}
	return err
}
