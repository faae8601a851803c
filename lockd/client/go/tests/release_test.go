// A release that does not wait for the cell's confirmation.

package tests

import (
	"context"
	"testing"

	"lockd.invalid/lockd"
)

func TestUnlockNoWaitReturnsWithoutTheCell(t *testing.T) {
	client, network := connectThrough(t, lockd.Config{})
	lock := must(client.Lock(t.Context(), t.Name()))
	network.cut()
	expect(t, lock.UnlockNoWait())
	expect(t, lock.Err(), lockd.ErrUnlocked)
	network.mend()
	expect(t, failure(client.TryLock(t.Context(), t.Name())))
}

func TestUnlockNoWaitPrecedesTheNextAcquisitionAndClose(t *testing.T) {
	client := connect(t)
	for range 50 {
		expect(t, must(client.TryLock(t.Context(), t.Name())).UnlockNoWait())
	}
	expect(t, client.Close())
	expect(t, failure(connect(t).TryLock(t.Context(), t.Name())))
}

func TestUnlockNoWaitFollowsTheOpenTransaction(t *testing.T) {
	client := connect(t)
	order, lock := lockOrder(t, client)
	expect(t, pgxPool(t).fenced(t.Context(), lock, func(ctx context.Context, execute executor) error {
		expect(t, lock.UnlockNoWait())
		expect(t, failure(client.TryLock(ctx, lock.Name())), lockd.ErrLocked)
		return execute(entry(order, lock.Token()))
	}))
	expect(t, failure(client.TryLock(t.Context(), lock.Name())))
}

func TestUnlockNoWaitReportsAKnownLoss(t *testing.T) {
	lock := must(connect(t).Lock(t.Context(), t.Name()))
	lock.SimulateLoss()
	expect(t, lock.UnlockNoWait(), lockd.ErrLost)
}
