// Which calls join a fenced transaction.

package tests

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"lockd.invalid/lockd"
)

func TestOnlyTheContextDecidesWhetherACallJoins(t *testing.T) {
	type derive func(context.Context, *lockd.Lock) context.Context
	same := func(ctx context.Context, _ *lockd.Lock) context.Context { return ctx }
	ofLock := func(_ context.Context, lock *lockd.Lock) context.Context { return lock.Context() }
	left := func(ctx context.Context, _ *lockd.Lock) context.Context { return lockd.WithoutLocks(ctx) }
	limited := func(ctx context.Context, _ *lockd.Lock) context.Context {
		ctx, cancel := context.WithTimeout(context.WithValue(ctx, t, "a value"), patience)
		t.Cleanup(cancel)
		return ctx
	}
	p, client := pgxPool(t), connect(t)
	for _, test := range []struct {
		derive derive
		joins  bool
	}{{same, true}, {ofLock, true}, {limited, true}, {left, false}} {
		_, outer := lockOrder(t, client)
		order, name := newOrder()
		expect(t, p.fenced(t.Context(), outer, func(ctx context.Context, _ executor) error {
			inner := must(client.Lock(ctx, name))
			check(receive(t, background(func() error {
				return p.fenced(test.derive(ctx, inner), inner, writing(order, inner))
			})))
			return errWork
		}), errWork)
		equal(t, len(p.ledger(order)) == 0, test.joins)
	}
}

func TestNestedCallWithoutCancellationOrWithOptionsIsRefused(t *testing.T) {
	p := pgxPool(t)
	order, lock := lockOrder(t, connect(t))
	for remedy, nested := range map[string]func(context.Context) error{
		"lockd.WithoutLocks": func(ctx context.Context) error {
			return p.fenced(context.WithoutCancel(ctx), lock, nil)
		},
		"outermost call": func(ctx context.Context) error { return p.serializable(ctx, lock, nil) },
	} {
		err := p.fenced(t.Context(), lock, func(ctx context.Context, execute executor) error {
			contains(t, nested(ctx), remedy)
			return execute(entry(order, lock.Token()))
		})
		expect(t, err, lockd.ErrInvalid)
	}
	expectLedger(t, p.database, order)
}

func TestTwoLocksJoinASerializableTransactionBeforeItsFirstRead(t *testing.T) {
	p := pgxPool(t)
	client := connect(t)
	first, a := lockOrder(t, client)
	second, b := lockOrder(t, client)
	expect(t, p.serializable(t.Context(), a, func(ctx context.Context, _ executor) error {
		return errors.Join(p.fenced(ctx, b, writing(second, b)), p.fenced(ctx, a, writing(first, a)))
	}))
	expectLedger(t, p.database, first, a)
	expectLedger(t, p.database, second, b)
}

func TestLockJoinsAgainAfterARollbackToASavepoint(t *testing.T) {
	p := pgxPool(t)
	client := connect(t)
	_, outer := lockOrder(t, client)
	order, inner := lockOrder(t, client)
	expect(t, p.fenced(t.Context(), outer, func(ctx context.Context, execute executor) error {
		check(execute("SAVEPOINT attempt"))
		check(p.fenced(ctx, inner, writing(order, inner)))
		check(execute("ROLLBACK TO SAVEPOINT attempt"))
		return p.fenced(ctx, inner, writing(order, inner))
	}))
	expectLedger(t, p.database, order, inner)
}

func TestWaitForALockThatTheOwnTransactionKeepsIsADeadlock(t *testing.T) {
	p := pgxPool(t)
	client := connect(t)
	_, outer := lockOrder(t, client)
	order, inner := lockOrder(t, client)
	var unrelated <-chan error
	expect(t, p.fenced(t.Context(), outer, func(ctx context.Context, _ executor) error {
		check(p.fenced(ctx, inner, writing(order, inner)))
		check(inner.Unlock(ctx))
		expect(t, failure(client.Lock(ctx, inner.Name())), lockd.ErrDeadlock)
		expect(t, failure(client.LockAny(ctx, []string{inner.Name(), lockOf(-order)})))
		unrelated = background(func() error {
			return failure(client.Lock(context.WithoutCancel(ctx), inner.Name()))
		})
		sharedCell().awaitWaiters(t, inner.Name(), 1)
		return nil
	}))
	expect(t, receive(t, unrelated))
}

func TestStaleSecondLockDoesNotEndTheFirst(t *testing.T) {
	p := pgxPool(t)
	_, first := lockOrder(t, connect(t))
	client, network := connectThrough(t, lockd.Config{})
	order, second := lockOrder(t, client)
	network.cut()
	check(breakLock(second.Name(), "--now"))
	next := must(connect(t).Lock(t.Context(), second.Name()))
	check(p.fenced(t.Context(), next, writing(order, next)))
	stale := p.fenced(t.Context(), second, nil)
	expect(t, stale, lockd.ErrStale)
	for _, err := range []error{stale, fmt.Errorf("shipping: %v", stale)} {
		failing := func(context.Context, executor) error { return err }
		expect(t, p.fenced(t.Context(), first, failing), err)
		expect(t, first.Err())
	}
}
