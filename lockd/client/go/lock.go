// The life cycle of a Lock, from its request to its release.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// reminderDelay is the time for which a transaction can delay a release without a warning.
const reminderDelay = 3 * time.Second

// A Lock is a granted acquisition of one or more locks. It is safe for concurrent use.
type Lock struct {
	client  *Client
	request *wire.Acquire
	ctx     context.Context
	cancel  context.CancelCauseFunc
	decided chan struct{} // closed once grants or denial is set
	grants  []Grant       // without their tickets
	// ticketed returns the grants with their tickets. fmt cannot print the contents of a function,
	// even where it prints a Lock field by field.
	ticketed func() []Grant
	denial   error
	released chan struct{} // closed once result is set
	result   error

	presentations atomic.Int64 // see FencedTransactions
	commits       atomic.Int64 // that wrapped pools and Redis blocks have attempted
	hasJoined     atomic.Bool  // whether an open transaction of a wrapped pool has used the lock
	hasWork       atomic.Bool  // whether a wrapped pool or a fenced call has run or refused its work
	isExposed     atomic.Bool  // whether the application has a ticket, whose commits are not seen

	// The fields below are guarded by Client.mu.
	id       session.ID
	atMost   time.Duration // 0 without a limit
	limit    session.Time  // when atMost has passed since the acquisition, or Never
	ended    error         // why the lock must no longer be relied on
	deadline session.Time  // set together with ended
	unlocked bool          // Unlock was called
	freed    bool          // the release was submitted
	pins     int           // open fenced transactions, which delay the release
	outcome  Outcome       // of all fenced work under the lock
	reminder *time.Timer   // warns of a delayed release; stays set once it has fired
	lostWith *lostSession  // set if the lease ran out before the release
}

// A Grant is one of the locks of an acquisition. Its ticket permits writes, so fmt, slog and
// encoding/json leave the ticket out. But fmt does print the ticket of a Grant in an unexported
// field, so store the [Lock] there instead.
type Grant struct {
	Name   string
	Shared bool
	Token  uint64 // higher than all earlier tokens of the cell, and below 2^63
	Slot   int    // the number of a semaphore's permit, from 0
	Ticket string `json:"-"`
}

// Name returns the name of the lock, or of the first one after [Client.LockAll].
func (l *Lock) Name() string { return l.grants[0].Name }

// Token returns the fencing token, or the lowest one after [Client.LockAll].
func (l *Lock) Token() uint64 { return l.grants[0].Token }

// Slot returns the number of a semaphore's permit, from 0.
func (l *Lock) Slot() int { return l.grants[0].Slot }

// Grants returns all locks of the acquisition, in the order of their tokens. They have their
// tickets, so the call affects the outcome like [Lock.Ticket].
func (l *Lock) Grants() []Grant {
	l.isExposed.Store(true)
	return slices.Clone(l.ticketed())
}

// Ticket returns the text to present to a gateway. A wrapped pool does that for SQL databases. The
// client does not see the work under that text, so the lock's outcome is never [RolledBack] again.
func (l *Lock) Ticket() string { return tickets(l.Grants()) }

// Context returns a context that ends when the lock is lost or unlocked; [context.Cause] says why.
// It has the values of the context under which the lock was acquired, and the lock as after
// [Lock.Lend].
func (l *Lock) Context() context.Context { return lockContext{l.Lend(l.ctx), l.cancel, l} }

// Err returns nil while the client considers the lock held, and then [ErrLost], [ErrUnlocked] or
// [ErrClosed]. It reads the clock, so the first call after a pause of the process reports a lease
// or a limit that has run out. The exceptions of [Lock.Deadline] apply, and the process can be
// paused again before its next write. Only a fence refuses that write.
//
// For a lost lock, [OutcomeOf] says whether fenced work has committed under it.
func (l *Lock) Err() (err error) {
	l.client.step(func(session.Time) { err = l.annotate(l.ended) })
	return err
}

// Deadline returns the time until which the cell keeps this grant if the program does not release
// it. Renewals move it forward while the lock is held, up to the limit of [AtMost].
//
// The lock can pass on earlier if an operator uses `lockd break --now`, or if the machine's clocks
// stand still, as they can while a virtual machine is paused or moved.
func (l *Lock) Deadline() (deadline time.Time) {
	l.client.step(func(session.Time) { deadline = l.client.clock.toTime(l.heldUntil()) })
	return deadline
}

// Unlock releases the lock and waits for the cell to confirm that. The release goes ahead even if
// ctx has ended, since ctx bounds only the wait. Unlock returns [ErrLost] if the lock was lost
// before, and may be called repeatedly. A ctx that ends with the lock, such as [Lock.Context],
// allows a wait of [Config.Timeout].
//
// If a fenced transaction is using the lock, Unlock returns at once, and the lock is released when
// that transaction ends, or at its limit. The transaction's commit reports any later loss.
//
// Unlock a lost lock too, once its work has stopped. When all locks of a lost session are unlocked,
// the client asks the cell to end that session, so that nobody waits for its TTL.
//
// An error does not undo fenced work: [OutcomeOf] says whether any has committed under the lock.
func (l *Lock) Unlock(ctx context.Context) error {
	err := l.unlock(ctx)
	if err == nil {
		return nil
	} else if !l.hasWork.Load() {
		return afterWork(err, Unknown)
	}
	return afterWork(err, outcomeUnder(l))
}

// UnlockNoWait is [Lock.Unlock] without the wait for the cell's confirmation, so it reports only a
// loss that the client already knows. Unless an open transaction delays it, the release precedes
// this client's later acquisitions and its Close. Other clients may briefly find the lock held.
func (l *Lock) UnlockNoWait() (err error) {
	l.client.step(func(now session.Time) {
		l.requestRelease(now)
		err = l.knownLoss()
	})
	return err
}

// SimulateLoss is for tests of an application. It ends the lock as `lockd break --now` would: the
// lock's context ends, the next waiter gets the lock, and the client refuses to commit an open
// transaction of a wrapped pool or of [FencedPgx]. Work under [Lock.Login] or [Lock.Ticket] can
// still commit until the next holder presents its ticket.
func (l *Lock) SimulateLoss() {
	l.client.step(func(now session.Time) {
		l.lose(errorf(ErrLost, "SimulateLoss was called"))
		l.release(now)
	})
}

// unlockAfterWork waits for the release even after ctx has ended, since the program may be about to
// exit.
func (l *Lock) unlockAfterWork(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.client.config.Timeout)
	defer cancel()
	return l.Unlock(ctx)
}

func (l *Lock) unlock(ctx context.Context) (err error) {
	pinned := false
	l.client.step(func(now session.Time) { pinned, err = l.requestRelease(now), l.knownLoss() })
	if pinned {
		return err
	}
	select {
	case <-l.released:
	case <-ctx.Done():
	}
	var ended error
	l.client.step(func(session.Time) { ended = l.ended })
	if errors.Is(context.Cause(ctx), ended) {
		// ctx ended only because it derives from the lock's own context, so keep waiting for the release.
		select {
		case <-l.released:
		case <-time.After(l.client.config.Timeout):
		}
	}
	switch {
	case isClosed(l.released):
		return l.result
	case errors.Is(ended, ErrLost):
		return ended
	}
	return l.client.interrupted(ctx, fmt.Sprintf("confirming the release of %q", l.Name()))
}

// pin keeps the lock from being released until unpin.
func (l *Lock) pin() (err error) {
	l.hasWork.Store(true)
	l.client.step(func(session.Time) {
		if err = l.checkUsable(); err == nil {
			l.pins++
		}
	})
	return err
}

// unpin also records the outcome of the work for which the lock was pinned.
func (l *Lock) unpin(outcome Outcome) {
	l.client.step(func(now session.Time) {
		l.outcome = max(l.outcome, outcome)
		if l.pins--; l.pins == 0 && l.unlocked {
			l.release(now)
		}
	})
}

func newLock(ctx context.Context, client *Client, request *wire.Acquire) *Lock {
	l := &Lock{client: client, request: request, limit: session.Never}
	l.decided, l.released = make(chan struct{}), make(chan struct{})
	l.ctx, l.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	return l
}

// The methods below run inside Client.step.

// checkUsable returns the reason why no further work may start under the lock, or nil.
func (l *Lock) checkUsable() error {
	if l.ended == nil && l.unlocked {
		return ErrUnlocked
	}
	return l.ended
}

func (l *Lock) submit(now session.Time) {
	c := l.client
	if c.closed {
		l.deny(ErrClosed)
		return
	}
	c.ensureSession(now)
	c.lastID++
	l.id = session.ID(c.lastID)
	c.locks[l.id] = l
	c.session.Acquire(now, l.id, l.request)
}

// withdraw cancels the wait for the lock, unless the lock has just been granted or denied.
func (l *Lock) withdraw(now session.Time, err error) {
	if isClosed(l.decided) {
		return
	}
	if l.inSession() {
		l.client.session.Cancel(now, l.id)
	}
	l.deny(err)
}

func (l *Lock) handle(now session.Time, event session.Event) {
	switch event.Kind {
	case session.Granted:
		l.grant(now, event.Frame.Grants)
	case session.Denied:
		l.deny(denial(l.request, event.Frame))
	case session.Broken:
		l.lose(errorf(ErrLost, "an operator has broken it (`lockd break`): %s", event.Frame.Text))
	case session.Released:
		l.settle(nil)
	case session.NotHeld:
		l.settle(ErrNotHeld)
	}
}

func (l *Lock) grant(now session.Time, grants []wire.Grant) {
	var ticketed []Grant
	for _, grant := range grants {
		if l.request.Kind == wire.One {
			grant.Want = 0 // the protocol leaves the index undefined for a single lock
		}
		if grant.Want >= uint64(len(l.request.Wants)) {
			l.client.session.Release(now, l.id)
			l.deny(errorf(ErrRefused, "internal error: the cell granted an unrequested lock; "+
				"report this as a bug in lockd"))
			return
		}
		want := l.request.Wants[grant.Want]
		granted := Grant{want.Lock, want.Shared, grant.Token, int(grant.Slot), ""}
		l.grants = append(l.grants, granted)
		granted.Ticket = grant.Ticket
		ticketed = append(ticketed, granted)
	}
	l.ticketed = func() []Grant { return ticketed }
	l.setLimit(now, l.atMost)
	close(l.decided)
}

func (l *Lock) deny(err error) {
	delete(l.client.locks, l.id)
	l.denial = err
	close(l.decided)
}

// lose marks the lock as lost. No other client can get the lock before its last deadline.
func (l *Lock) lose(cause error) {
	l.end(cause, l.heldUntil())
}

// end records that the lock must not be relied on any more. The first cause counts.
func (l *Lock) end(cause error, deadline session.Time) {
	if !isClosed(l.decided) {
		l.deny(cause)
	} else if l.ended == nil {
		delete(l.client.lingering, l)
		l.stopReminder()
		l.ended, l.deadline = l.named(cause), deadline
		l.client.ended = append(l.client.ended, cancellation{l.cancel, l.annotate(l.ended)})
		if errors.Is(cause, ErrLost) {
			l.client.log(slog.LevelWarn, "lockd: lost a lock", "lock", l, "error", cause)
		}
	}
}

// named adds the lock's name to an error, and advice to a loss.
func (l *Lock) named(err error) error {
	if errors.Is(err, ErrLost) {
		return fmt.Errorf("%w (lock %q); stop the work, and acquire the lock again", err, l.Name())
	}
	return fmt.Errorf("%w (lock %q)", err, l.Name())
}

// annotate adds the outcome of the lock's fenced work to a loss.
func (l *Lock) annotate(err error) error {
	if !errors.Is(err, ErrLost) {
		return err
	}
	return afterWork(err, l.outcomeSoFar())
}

// knownLoss returns the loss for a release that does not wait for the cell, or nil.
func (l *Lock) knownLoss() error {
	switch {
	case !errors.Is(l.ended, ErrLost):
		return nil
	case l.pins > 0:
		return afterWork(l.ended, Unknown) // the open transaction may be committing
	}
	return l.annotate(l.ended)
}

// loss returns the lock's loss, which the client may have learned only from the release, or nil.
func (l *Lock) loss() error {
	for _, err := range []error{l.ended, l.result} {
		if errors.Is(err, ErrLost) {
			return err
		}
	}
	return nil
}

// outcomeSoFar returns the outcome of the work under the lock. It never returns RolledBack if work
// may have committed where the client cannot see it.
func (l *Lock) outcomeSoFar() Outcome {
	isUnseen := l.isExposed.Load() || (!l.hasWork.Load() && l.loss() != nil)
	if l.outcome == RolledBack && (l.commits.Load() > 0 || isUnseen) {
		return Unknown
	}
	return l.outcome
}

// requestRelease releases the lock, or leaves that to the last of its open transactions.
func (l *Lock) requestRelease(now session.Time) (pinned bool) {
	if l.unlocked = true; l.pins == 0 {
		l.release(now)
	} else if l.ended == nil {
		if l.hasJoined.Load() {
			l.client.lingering[l] = true
		}
		l.startReminder()
	}
	return l.pins > 0
}

func (l *Lock) startReminder() {
	const text = "lockd: lock %q is still held %.0f s after its release, because a transaction " +
		"that ran under it is still open: commit, roll back or close that transaction"
	if l.reminder == nil {
		l.reminder = time.AfterFunc(reminderDelay, func() {
			l.client.warn(fmt.Sprintf(text, l.Name(), reminderDelay.Seconds()))
		})
	}
}

func (l *Lock) stopReminder() {
	if l.reminder != nil && l.reminder.Stop() {
		l.reminder = nil
	}
}

func (l *Lock) release(now session.Time) {
	if l.freed {
		return
	}
	l.freed = true
	l.client.limits.remove(l)
	l.end(ErrUnlocked, now)
	if l.deadline = min(l.deadline, now); l.inSession() && !l.client.closed {
		l.client.session.Release(now, l.id)
	} else if l.lostWith != nil {
		l.lostWith.locks--
		l.client.expireIfUnused(now, l.lostWith)
	}
}

func (l *Lock) sessionEnded(cause error) {
	l.lose(cause)
	if cause == ErrClosed {
		l.settle(nil) // closing a session releases its locks
	} else {
		const text = "the session ended before the release of %q was confirmed, and the lock " +
			"ends with it%s"
		l.settle(errorf(ErrUnavailable, text, l.request.Wants[0].Lock, l.client.describeFailures()))
	}
}

// settle sets the result of Unlock. An earlier loss takes precedence over a failed confirmation.
func (l *Lock) settle(result error) {
	if errors.Is(l.ended, ErrLost) && !errors.Is(result, ErrNotHeld) {
		result = l.ended
	}
	delete(l.client.locks, l.id)
	l.result = result
	close(l.released)
}

func (l *Lock) heldUntil() session.Time {
	if l.ended != nil {
		return l.deadline
	}
	deadline, _ := l.client.session.Deadline()
	return min(deadline, l.limit)
}

func (l *Lock) inSession() bool {
	return l.client.locks[l.id] == l
}

// bind lends the lock to a context that ends with ctx or with the lock. The function frees it.
// Inside the lock's own block, the context still counts as inherited from that block.
func (l *Lock) bind(ctx context.Context) (context.Context, context.CancelCauseFunc) {
	if lent, _ := loanOf(ctx).find(l); !lent.isFromBlockThat(blockRuns) {
		ctx = l.Lend(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(l.ctx, func() { cancel(context.Cause(l.ctx)) })
	return lockContext{ctx, cancel, l}, func(cause error) {
		stop()
		cancel(cause)
	}
}

// A lockContext checks the lease whenever it is asked. After a pause, the caller's goroutine may
// run before the timer that would cancel the context.
type lockContext struct {
	context.Context
	cancel context.CancelCauseFunc
	lock   *Lock
}

func (c lockContext) Done() <-chan struct{} {
	c.Err()
	return c.Context.Done()
}

func (c lockContext) Err() error {
	if cause := c.lock.Err(); cause != nil {
		c.cancel(cause)
	}
	return c.Context.Err()
}

// tickets joins the tickets that permit writes, because a gateway refuses a set that has a shared
// one. If all are shared it keeps them, so that the gateway's refusal names the problem.
func tickets(grants []Grant) string {
	writable := permitsWrites(grants)
	var tickets []string
	for _, grant := range grants {
		if !grant.Shared || !writable {
			tickets = append(tickets, grant.Ticket)
		}
	}
	return strings.Join(tickets, " ")
}

func permitsWrites(grants []Grant) bool {
	return slices.ContainsFunc(grants, func(g Grant) bool { return !g.Shared })
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}
