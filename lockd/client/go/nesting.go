// Calls that the work of FencedPgx makes with its context: which of them join its transaction, and
// which would wait for it for ever. Only the context decides.

package lockd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// transactionKey is the context key of the innermost *pgxTransaction.
type transactionKey struct{}

// A nesting is the state of the calls that share a transaction.
type nesting struct {
	parent *pgxTransaction // whose work has begun this one

	calls  sync.Mutex
	open   bool  // whether the outermost work is running
	nested int   // joined calls that are running
	doom   error // the error of a joined call, which prevents the commit
}

func innermost(ctx context.Context) *pgxTransaction {
	t, _ := ctx.Value(transactionKey{}).(*pgxTransaction)
	return t
}

// enclosing returns the innermost transaction of a pool in the context, or nil.
func enclosing(ctx context.Context, pool any) *pgxTransaction {
	t := innermost(ctx)
	for t != nil && t.pool != pool {
		t = t.parent
	}
	return t
}

// isDetached recognises a context of [context.WithoutCancel], because that of the work can end.
func isDetached(ctx context.Context) bool { return ctx.Done() == nil }

// perform runs the outermost work. Meanwhile, nested calls can join the transaction.
func (t *pgxTransaction) perform(ctx context.Context, run pgxWork) (err error) {
	t.parent, t.open = innermost(ctx), true
	defer func() {
		t.calls.Lock()
		defer t.calls.Unlock()
		if t.doom != nil && err != nil && followsFailure(err) {
			err = fmt.Errorf("%w: %w", t.doom, err)
		}
		t.open, err = false, cmp.Or(err, t.doom)
		if err == nil && t.nested > 0 {
			err = errorf(ErrInvalid, "a nested FencedPgx outlives the one around it: wait for the "+
				"inner call, or give it the context of lockd.WithoutLocks")
		}
	}()
	return run(context.WithValue(ctx, transactionKey{}, t), t)
}

// enter begins a nested call that joins the transaction, unless the outermost work has returned.
func (t *pgxTransaction) enter() bool {
	t.calls.Lock()
	defer t.calls.Unlock()
	if t.open {
		t.nested++
	}
	return t.open
}

// join runs a nested call after enter.
func (t *pgxTransaction) join(
	ctx context.Context, lock *Lock, hasOptions bool, run pgxWork,
) (err error) {
	// Set the error in advance: if run panics, the deferred function records it and so prevents
	// the commit. A normal return overwrites it.
	err = errorf(ErrInvalid, "a nested FencedPgx has panicked, so its transaction cannot commit")
	defer func() {
		t.calls.Lock()
		defer t.calls.Unlock()
		t.nested, t.doom = t.nested-1, cmp.Or(t.doom, err)
	}()
	switch {
	case hasOptions:
		return errorf(ErrInvalid, "a nested FencedPgx joins a transaction, and takes no options: "+
			"pass them to the outermost call")
	case isDetached(ctx):
		// Such a context usually belongs to another goroutine, which must not share the connection.
		return errorf(ErrInvalid, "a nested FencedPgx got the result of context.WithoutCancel: pass "+
			"the context of the work to join its transaction, or lockd.WithoutLocks(ctx) to begin another")
	}
	ctx, cancel := lock.bind(ctx)
	defer cancel(nil)
	if err := t.add(ctx, lock, t.query); err != nil {
		return err
	}
	if err := run(ctx, t); err != nil {
		cleanup, cancel := forCleanup(ctx)
		defer cancel()
		switch t.check(cleanup, t.query) {
		case nil:
			return t.report(ctx, err, ending{outcome: RolledBack})
		case errEndedByWork:
			return t.report(ctx, err, ending{outcome: Unknown, err: errEndedByWork})
		}
		// Only the outermost call can examine a transaction that has failed.
		return withoutEvidence(t.explain(ctx, err, false))
	}
	return nil
}

// checkSelfWait refuses a request that would wait for a lock which the caller has unlocked, but
// which its own transaction keeps until the caller returns.
func (c *Client) checkSelfWait(ctx context.Context, request *wire.Acquire) error {
	var kept []Grant
	for t := innermost(ctx); t != nil && !isDetached(ctx); t = t.parent {
		kept = append(kept, t.unlockedGrants(c)...)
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
