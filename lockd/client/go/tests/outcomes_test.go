// An outcome of "rolled back" needs evidence, and no loss is hidden.

package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"

	"lockd.invalid/lockd"
)

func TestOnlyAnErrorThatLockdHasMarkedIsRolledBack(t *testing.T) {
	j := newJob(t, "pgx")
	check(j.exec(j.write))
	refused := failure(j.client.TryLock(t.Context(), j.lock.Name()))
	j.lock.SimulateLoss()
	committed := j.lock.Err()
	for err, want := range map[error]lockd.Outcome{
		errWork:                                      lockd.Unknown,
		refused:                                      lockd.RolledBack,
		fmt.Errorf("paying: %w", refused):            lockd.RolledBack,
		fmt.Errorf("paying: %w", committed):          lockd.Committed,
		fmt.Errorf("paying: %v", committed):          lockd.Unknown,
		errors.Join(refused, committed):              lockd.Committed,
		errors.Join(refused, lockd.ErrCommitUnknown): lockd.Unknown,
	} {
		if got := lockd.OutcomeOf(err); got != want {
			t.Errorf("%v has the outcome %v, want %v", err, got, want)
		}
	}
}

func TestFailedAcquisitionIsRolledBackButNotTheWorkAroundIt(t *testing.T) {
	client, ctx := connect(t), t.Context()
	must(client.Lock(ctx, t.Name()))
	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	for _, err := range []error{
		client.WithLock(ctx, t.Name(), nil, lockd.NoWait()), client.WithLock(cancelled, t.Name(), nil),
		failure(client.LockAll(ctx, nil)), client.RunAsLeader(cancelled, t.Name(), nil, nil),
	} {
		equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
	}
	try := func(ctx context.Context, _ *lockd.Lock) error {
		return failure(client.TryLock(ctx, t.Name()))
	}
	for _, err := range []error{
		client.WithLock(ctx, t.Name()+"/outer", try),
		client.RunAsLeader(ctx, t.Name()+"/outer", nil, try),
	} {
		expect(t, err, lockd.ErrLocked)
		equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	}
}

func TestErrorOfTheWorkDoesNotHideALoss(t *testing.T) {
	err := sharedCell().connect(t, quiet).WithLock(t.Context(), t.Name(),
		func(_ context.Context, lock *lockd.Lock) error {
			receive(t, lock.Context().Done())
			return errWork
		}, lockd.AtMost(1))
	expect(t, err, errWork, lockd.ErrHeldTooLong)
}

func TestOpenTransactionDoesNotHideALoss(t *testing.T) {
	j := newJob(t, "pgx")
	expect(t, transact(j.ctx, j.db, nil, func(*sql.Tx) error {
		j.lock.SimulateLoss()
		for _, err := range []error{j.lock.Unlock(j.ctx), j.lock.UnlockNoWait()} {
			expect(t, err, lockd.ErrLost)
			equal(t, errors.Is(err, lockd.ErrHeldTooLong), false)
			equal(t, lockd.OutcomeOf(err), lockd.Unknown)
		}
		return errWork
	}), errWork)
}
