// Acquisitions and their options.

package lockd

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// The client checks these limits itself, because a node answers some violations by closing the
// connection, and the request would then be repeated for ever.
const (
	maxTextBytes     = 256
	maxMetadataBytes = 4096
	maxWants         = 64
	maxPermits       = 10_000
	maxDelay         = time.Minute
)

// maxLimit replaces a longer limit of [AtMost], whose deadline could overflow.
const maxLimit = 10 * 365 * 24 * time.Hour

// Lock waits for a lock, which is exclusive unless an option says otherwise. Waiters are served in
// order. The lock is not reentrant, and goroutines of one Client exclude each other too.
//
// ctx bounds only the wait: the lock is held until [Lock.Unlock], or until it is lost. After an
// error the caller holds nothing, the client withdraws the request, and the outcome is
// [RolledBack].
//
// In an outage of the cell, the call can wait until the session's lease ends, and then for
// [Config.Timeout]. In a request handler, shorten that with a deadline on ctx.
func (c *Client) Lock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.acquire(ctx, wire.One, []string{name}, options)
}

// TryLock is [Client.Lock] with [NoWait].
func (c *Client) TryLock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.Lock(ctx, name, append(slices.Clip(options), NoWait())...)
}

// LockAll acquires up to 64 locks in one step, so it holds none of them while it waits.
func (c *Client) LockAll(ctx context.Context, names []string, options ...Option) (*Lock, error) {
	return c.acquire(ctx, wire.All, names, options)
}

// LockAny acquires the first of up to 64 locks that is free. [Lock.Name] says which.
func (c *Client) LockAny(ctx context.Context, names []string, options ...Option) (*Lock, error) {
	return c.acquire(ctx, wire.Any, names, options)
}

// An Option changes an acquisition.
type Option struct {
	apply func(*acquisition) error
}

// An acquisition is the request to the cell, and the options that the client applies by itself.
type acquisition struct {
	wire.Acquire
	atMost time.Duration // 0 without a limit
}

// NoWait makes an acquisition fail with [ErrLocked] instead of waiting.
func NoWait() Option {
	return Option{func(a *acquisition) error { a.Wait = 0; return nil }}
}

// Shared acquires the named locks, or all if none is named, beside other shared holders.
//
// A shared lock fences nothing. While it is held, a wrapped pool runs the holder's writes unfenced,
// unless a guard rule of the gateway refuses them.
func Shared(names ...string) Option {
	return Option{func(a *acquisition) error {
		for _, name := range names {
			if !slices.ContainsFunc(a.Wants, func(w wire.Want) bool { return w.Lock == name }) {
				return errorf(ErrInvalid, "the option Shared names %q, which is not being acquired", name)
			}
		}
		for i, want := range a.Wants {
			a.Wants[i].Shared = want.Shared || len(names) == 0 || slices.Contains(names, want.Lock)
		}
		return nil
	}}
}

// Permits acquires one permit of a semaphore that has n. All its users must give the same n.
// Each permit is fenced by itself, so its holder shuts out only earlier holders of that permit.
func Permits(n int) Option {
	return Option{func(a *acquisition) error {
		if n < 1 || n > maxPermits {
			return errorf(ErrInvalid, "a semaphore must have 1 to %d permits, not %d", maxPermits, n)
		}
		for i := range a.Wants {
			a.Wants[i].Permits = uint32(n)
		}
		return nil
	}}
}

// Metadata attaches at most 4 KiB to the grant, for operators and for [Client.Leader].
func Metadata(value []byte) Option {
	return Option{func(a *acquisition) error {
		if a.Metadata = string(value); len(value) > maxMetadataBytes {
			return errorf(ErrInvalid, "metadata may have at most %d bytes", maxMetadataBytes)
		}
		return nil
	}}
}

// Owner names the sequential task that acquires. The cell then refuses a wait that would close a
// cycle of owners with [ErrDeadlock]. Concurrent tasks of a Client need different names.
func Owner(name string) Option {
	return Option{func(a *acquisition) error {
		a.Owner = name
		return checkName("an owner's name", name)
	}}
}

// Barging skips the queue if the lock is free.
func Barging() Option {
	return Option{func(a *acquisition) error { a.Barge = true; return nil }}
}

// DelayAfterExpiry keeps the lock unavailable for up to a minute if its holder's session expires,
// so that writes in flight can reach storage that has no fence. A release is not delayed, and a
// holder that is paused for longer than the delay can still write late.
func DelayAfterExpiry(delay time.Duration) Option {
	return Option{func(a *acquisition) error {
		if a.Delay = delay; delay < 0 || delay > maxDelay {
			return errorf(ErrInvalid, "the delay after expiry must be from 0 to %v", maxDelay)
		}
		return nil
	}}
}

// AtMost limits how long the lock is held, so that a holder that hangs is replaced. Without a
// limit, the client renews the lock for as long as the program runs.
//
// The limit counts from the grant. When it has passed, the lock is lost: [Lock.Err] returns
// [ErrHeldTooLong], and the client releases the lock, even if a fenced transaction is still open.
// That transaction ends when the next holder presents its ticket. Work that is not fenced keeps
// running, and can overlap with the next holder's.
//
// The limit must be positive. It cannot be combined with [DelayAfterExpiry], because a release
// skips that delay. If a call takes a lock again that an open transaction still keeps, the lock
// gets that call's limit, counted from the call, or none.
func AtMost(limit time.Duration) Option {
	return Option{func(a *acquisition) error {
		if a.atMost = min(limit, maxLimit); limit <= 0 {
			return errorf(ErrInvalid, "AtMost is %v: give a positive limit, or omit the option", limit)
		}
		return nil
	}}
}

func (c *Client) acquire(
	ctx context.Context, kind wire.Kind, names []string, options []Option,
) (_ *Lock, err error) {
	defer func() { err = withOutcome(err, RolledBack) }() // no work has run under the lock
	request, err := newAcquire(kind, names, options)
	if err != nil {
		return nil, err
	}
	if lock := c.retake(ctx, request); lock != nil {
		return lock, nil
	}
	var timeout <-chan time.Time
	if request.Wait == 0 {
		timeout = time.After(c.config.Timeout)
	} else if err := c.checkSelfWait(ctx, &request.Acquire); err != nil {
		return nil, err
	}
	for {
		// ErrLost here means that the session ended, or that the grant was broken before it
		// arrived. Nothing is held then, so the caller queues again.
		if lock, err := c.attempt(ctx, request, timeout); !errors.Is(err, ErrLost) {
			return lock, err
		}
	}
}

func (c *Client) attempt(
	ctx context.Context, request *acquisition, timeout <-chan time.Time,
) (*Lock, error) {
	lock := newLock(ctx, c, &request.Acquire)
	lock.atMost = request.atMost
	if ctx.Err() == nil {
		c.step(lock.submit)
	}
	var err error
	select {
	case <-lock.decided:
	case <-ctx.Done():
		err = c.interrupted(ctx, "waiting for "+quotedNames(lock.request))
	case <-timeout:
		c.step(func(session.Time) { err = c.unavailable() })
	}
	if err != nil {
		c.step(func(now session.Time) { lock.withdraw(now, err) })
	}
	if lock.denial != nil {
		return nil, lock.denial
	}
	return lock, nil
}

func newAcquire(kind wire.Kind, names []string, options []Option) (*acquisition, error) {
	if len(names) < 1 || len(names) > maxWants {
		return nil, errorf(ErrInvalid, "one call must name 1 to %d locks, not %d", maxWants, len(names))
	}
	request := &acquisition{Kind: kind, Wait: wire.Forever, Ticket: true}
	var err error
	for _, name := range names {
		err = cmp.Or(err, checkName("a lock's name", name))
		request.Wants = append(request.Wants, wire.Want{Lock: name})
	}
	for _, option := range options {
		if option.apply != nil {
			err = cmp.Or(err, option.apply(request))
		}
	}
	isShared := func(want wire.Want) bool { return want.Shared }
	if request.Wants[0].Permits > 0 && slices.ContainsFunc(request.Wants, isShared) {
		return nil, errorf(ErrInvalid, "the options Shared and Permits cannot be combined")
	}
	if request.atMost > 0 && request.Delay > 0 {
		return nil, errorf(ErrInvalid, "the options AtMost and DelayAfterExpiry cannot be combined, "+
			"because the release at the limit would skip the delay: omit one of them")
	}
	return request, err
}

// denial returns the error for an acquisition that the cell has not granted.
func denial(request *wire.Acquire, frame wire.Frame) error {
	refused := frame.Tag == wire.RequestRefused
	switch {
	case refused && (frame.Code == wire.RefusedDeadlock || frame.Code == wire.RefusedHeld):
		return errorf(ErrDeadlock, "%s", frame.Text)
	case refused:
		return errorf(ErrRefused, "cannot acquire %s: %s", quotedNames(request), frame.Text)
	case frame.Outcome == wire.NotAvailable && request.Kind == wire.One:
		return errorf(ErrLocked, "%s", quotedNames(request))
	case frame.Outcome == wire.NotAvailable:
		return ErrLocked
	}
	return ErrLost
}

func quotedNames(request *wire.Acquire) string {
	var names []string
	for _, want := range request.Wants {
		names = append(names, strconv.Quote(want.Lock))
	}
	return strings.Join(names, ", ")
}

func checkName(what, name string) error {
	if name == "" {
		return errorf(ErrInvalid, "%s is empty", what)
	}
	return checkText(what, name)
}

func checkText(what, text string) error {
	if len(text) > maxTextBytes || !utf8.ValidString(text) ||
		strings.ContainsFunc(text, unicode.IsControl) {
		const rule = "%s must be at most %d bytes of UTF-8 without control characters: %.40q"
		return errorf(ErrInvalid, rule, what, maxTextBytes, text)
	}
	return nil
}
