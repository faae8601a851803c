// Calls that fenced work makes with its context: which of them join its transaction, and which
// would wait for it for ever.
//
// This file guesses, from a goroutine's number and a context's description, because released
// programs nest Fenced implicitly. That form is deprecated. In doubt, a call from another goroutine
// gets a transaction of its own.

package lockd

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"regexp"
	"runtime"
	"slices"
	"strings"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// scopeKey is the context key of the innermost scope.
type scopeKey struct{}

// attach returns the context for the scope's work.
func (s *scope) attach(ctx context.Context) context.Context {
	s.parent, _ = ctx.Value(scopeKey{}).(*scope)
	return context.WithValue(ctx, scopeKey{}, s)
}

// String identifies the scope in the description of a context.
func (s *scope) String() string { return fmt.Sprintf("lockd transaction %p", s) }

// enclosing returns the innermost scope on a pool whose work the caller is part of, or nil.
func enclosing(ctx context.Context, pool any) *scope {
	for s, _ := ctx.Value(scopeKey{}).(*scope); s != nil; s = s.parent {
		if s.pool == pool && s.includes(ctx) {
			return s
		}
	}
	return nil
}

// includes reports whether a caller, whose context derives from that of the scope's work, is part
// of the work. A goroutine with a context from [context.WithoutCancel] or [Lock.Context] is not: it
// has inherited the scope with the other values, and is meant to be independent of the work.
func (s *scope) includes(ctx context.Context) bool {
	if s.goroutine != "" && goroutineID() == s.goroutine {
		return true
	}
	// Only its description shows a WithoutCancel that is followed by a timeout. A context of another
	// type may hide one, so every step since the work's context must be known.
	_, steps, found := strings.Cut(describeContext(ctx), s.String()+")")
	for innermostArguments.MatchString(steps) {
		steps = innermostArguments.ReplaceAllString(steps, "")
	}
	return found && attachedSteps.MatchString(steps) && ctx.Done() != nil
}

var (
	innermostArguments = regexp.MustCompile(`\([^()]*\)`)
	attachedSteps      = regexp.MustCompile(`^(\.With(Cancel|Deadline|Value))*$`)
)

// perform runs the function that began a fenced transaction. Meanwhile, nested calls can join the
// transaction.
func (s *scope) perform(ctx context.Context, run func(context.Context, *scope) error) (err error) {
	s.mu.Lock()
	s.open = true
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.doom != nil && err != nil && followsFailure(err) {
			err = fmt.Errorf("%w: %w", s.doom, err)
		}
		s.open, err = false, cmp.Or(err, s.doom)
		if err == nil && s.nested > 0 {
			err = errorf(ErrInvalid, "a nested Fenced outlives the one around it: wait for the inner "+
				"call before the outer function returns")
		}
	}()
	return run(ctx, s)
}

// enter begins a nested call that joins the transaction, unless the transaction has already ended.
func (s *scope) enter() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.open || s.over {
		return false
	}
	s.nested++
	return true
}

func (s *scope) join(
	ctx context.Context, lock *Lock, hasOptions bool, run func(context.Context, *scope) error,
) (err error) {
	// Set the error in advance: if run panics, the deferred function records it and so prevents
	// the commit. A normal return overwrites it.
	err = errorf(ErrInvalid, "a nested Fenced has panicked, so its transaction cannot commit")
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.nested, s.doom = s.nested-1, cmp.Or(s.doom, err)
		if tx, ok := s.tx.(interface{ abort(context.Context) }); ok && err != nil && s.open {
			tx.abort(ctx)
		}
	}()
	if hasOptions {
		return errorf(ErrInvalid, "a nested Fenced joins a transaction, and takes no options: "+
			"pass them to the outermost call")
	}
	if err := s.add(ctx, lock); err != nil {
		return err
	}
	if err := run(ctx, s); err != nil {
		return s.report(ctx, err, nil, ending{outcome: s.outcomeSoFar()})
	}
	return nil
}

// checkSelfWait refuses a request that would wait for a lock which the caller has unlocked, but
// which its own transaction keeps until the caller returns.
func (c *Client) checkSelfWait(ctx context.Context, request *wire.Acquire) error {
	var kept []Grant
	for s, _ := ctx.Value(scopeKey{}).(*scope); s != nil; s = s.parent {
		if grants := s.unlockedGrants(c); len(grants) > 0 && s.includes(ctx) {
			kept = append(kept, grants...)
		}
	}
	var blocked []string
	for _, want := range request.Wants {
		conflicts := 0
		for _, grant := range kept {
			if grant.Name == want.Lock && !(grant.Shared && want.Shared) {
				conflicts++
			}
		}
		if conflicts >= max(int(want.Permits), 1) {
			blocked = append(blocked, want.Lock)
		}
	}
	if len(blocked) == 0 || (request.Kind == wire.Any && len(blocked) < len(request.Wants)) {
		return nil
	}
	const text = "the caller's own transaction keeps %q until it ends: take the lock only once"
	return errorf(ErrDeadlock, text, blocked[0])
}

// unlockedGrants returns a client's grants that are held only because the transaction is open.
func (s *scope) unlockedGrants(c *Client) (grants []Grant) {
	s.mu.Lock()
	locks, over := slices.Clone(s.locks), s.over
	s.mu.Unlock()
	c.step(func(session.Time) {
		for _, lock := range locks {
			if !over && lock.client == c && lock.unlocked && !lock.freed {
				grants = append(grants, lock.grants...)
			}
		}
	})
	return grants
}

// describeContext returns the chain of derivations that a context of the standard library reports.
func describeContext(ctx context.Context) string {
	if described, ok := ctx.(fmt.Stringer); ok {
		return described.String()
	}
	return fmt.Sprintf("%T", ctx)
}

// goroutineID returns the number in the first words of the caller's stack trace, "goroutine 7".
func goroutineID() string {
	var trace [32]byte
	_, rest, _ := bytes.Cut(trace[:runtime.Stack(trace[:], false)], []byte(" "))
	id, _, _ := bytes.Cut(rest, []byte(" "))
	return string(id)
}
