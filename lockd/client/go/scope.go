// The locks of a fenced transaction: keeps them until it ends, and explains errors by their loss.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

const (
	inquiryTimeout = 3 * time.Second
	inquiryHolders = 100
)

// The fence ends the session of a stale writer that blocks a newer one. That shows as one of these
// SQLSTATEs or as a broken connection, which can also have other causes.
var maybeFenced = []string{"57P01", "40001", "25P02", "70100"}

// activeTransaction is PostgreSQL's SQLSTATE for a setting that comes after the first query.
const activeTransaction = "25001"

var errTransactionOver = errorf(ErrInvalid,
	"the transaction has ended, so no lock can join it: begin another")

// A scope has the locks of a transaction, or of a Redis block.
type scope struct {
	cancel context.CancelCauseFunc // ends the context of the work; nil on a wrapped pool

	mu      sync.Mutex
	locks   []*Lock
	stops   []func() bool // for each lock, ends the watch for its loss
	counted []*Lock       // the locks whose FencedTransactions include this one
	joined  string        // the result of tickets; empty after a change of the locks
	over    bool          // whether the transaction has ended
}

// keep delays a lock's release until letGo, and makes its loss cancel the transaction.
func (s *scope) keep(lock *Lock) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.over {
		return errTransactionOver
	}
	if err := lock.pin(); err != nil {
		return err
	}
	stop := context.AfterFunc(lock.ctx, func() {
		if s.cancel != nil {
			s.cancel(context.Cause(lock.ctx))
		}
	})
	s.locks, s.stops = append(s.locks, lock), append(s.stops, stop)
	s.joined = ""
	return nil
}

// drop undoes keep.
func (s *scope) drop(locks ...*Lock) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, lock := range locks {
		if i := slices.Index(s.locks, lock); i >= 0 && !s.over {
			s.stops[i]()
			lock.unpin(RolledBack)
			s.locks, s.stops = slices.Delete(s.locks, i, i+1), slices.Delete(s.stops, i, i+1)
			s.joined = ""
		}
	}
}

func (s *scope) tickets() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.joined == "" {
		var grants []Grant
		for _, lock := range s.locks {
			grants = append(grants, lock.ticketed()...)
		}
		s.joined = tickets(grants)
	}
	return s.joined
}

// announceCommit precedes a commit of a wrapped pool or the commands of Redis, so that no other
// goroutine reports a rollback of the locks' work while it is in flight.
func (s *scope) announceCommit() {
	for _, lock := range s.currentLocks() {
		lock.commits.Add(1)
	}
}

// letGo allows the release of the locks once the transaction has ended. Only the first call counts.
func (s *scope) letGo(outcome Outcome) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.over {
		return
	}
	s.over = true
	for _, stop := range s.stops {
		stop()
	}
	for _, lock := range s.locks {
		lock.unpin(outcome)
	}
}

func (s *scope) currentLocks() []*Lock {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.locks)
}

func (s *scope) has(lock *Lock) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Contains(s.locks, lock)
}

// lost returns the error of the first of the transaction's locks that was lost or closed.
func (s *scope) lost() (err error) {
	for locks := s.currentLocks(); len(locks) > 0 && err == nil; {
		// A step reads the clock and resets a timer, so one serves a client's successive locks.
		client := locks[0].client
		client.step(func(session.Time) {
			for ; len(locks) > 0 && locks[0].client == client && err == nil; locks = locks[1:] {
				if ended := locks[0].ended; !errors.Is(ended, ErrUnlocked) {
					err = ended
				}
			}
		})
	}
	return err
}

// noteAnswer records the gateway's answer to the tickets of an SQL transaction.
func (s *scope) noteAnswer(err error) error {
	if err != nil {
		return s.noteRefusal(err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, lock := range s.locks {
		if !slices.Contains(s.counted, lock) {
			s.counted = append(s.counted, lock)
			lock.presentations.Add(1)
		}
	}
	return nil
}

// noteRefusal ends the transaction's only lock if err, the answer to its tickets, calls them stale.
// An error of the work proves no such thing, because it may concern another lock.
func (s *scope) noteRefusal(err error) error {
	if locks := s.currentLocks(); len(locks) == 1 && RefusalOf(err) == ErrStale {
		locks[0].client.step(func(session.Time) { locks[0].lose(ErrStale) })
	}
	return err
}

// explain is addCause with hints for the work of FencedPgx and FencedRedis.
func (s *scope) explain(ctx context.Context, err error, disconnected bool) error {
	code, locks := errorCode(err), s.currentLocks()
	if refusals[code] == ErrNoTicket && !errors.Is(err, ErrNoTicket) {
		var names []string
		for _, lock := range locks {
			for _, grant := range lock.grants {
				names = append(names, grant.Name)
			}
		}
		const hint = "%w; this fenced work has the locks %q, and a write through the pool has none: " +
			"take the lock that covers the write, and use the transaction or connection that was fenced"
		err = fmt.Errorf(hint, err, names)
	}
	if code == activeTransaction && strings.Contains(err.Error(), "SET TRANSACTION") {
		const hint = "%w; lockd has presented the tickets by a query, so SET TRANSACTION comes too " +
			"late: set this in the options of FencedPgxTx"
		err = fmt.Errorf(hint, err)
	}
	return s.addCause(ctx, err, disconnected)
}

// addCause adds the gateway's refusal, or the loss of a lock, to an error. It leaves the outcome to
// the caller, because a loss has the outcome of the lock's earlier transactions.
func (s *scope) addCause(ctx context.Context, err error, disconnected bool) error {
	code := errorCode(err)
	refusal := refusals[code]
	if refusal == ErrStale || disconnected || slices.Contains(maybeFenced, code) {
		for _, lock := range s.currentLocks() {
			lock.inquire(ctx)
		}
	}
	for _, cause := range []error{refusal, s.lost()} {
		// One report of a loss is enough, unless the cause has a reason that callers can test for.
		addsReason := cause == ErrStale ||
			(errors.Is(cause, ErrHeldTooLong) && !errors.Is(err, ErrHeldTooLong))
		known := errors.Is(err, cause) || (errors.Is(err, ErrLost) && !addsReason)
		if cause != nil && !known {
			err = fmt.Errorf("%w: %w", cause, err)
		}
	}
	return err
}

// inquire asks the cell whether the lock is still held, since its notice of a loss may be late.
func (l *Lock) inquire(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, inquiryTimeout)
	defer cancel()
	for _, grant := range l.grants {
		if ctx.Err() != nil || l.Err() != nil {
			return
		}
		answer, err := l.client.holders(ctx, grant.Name, inquiryHolders)
		isOwn := func(holder wire.Holder) bool { return holder.Token == grant.Token }
		if err == nil && !answer.More && !slices.ContainsFunc(answer.Holders, isOwn) {
			l.client.step(func(session.Time) { l.lose(ErrNotHeld) })
		}
	}
}
