// Transactions of a wrapped pool under several locks.

package tests

import (
	"database/sql"
	"testing"

	"lockd.invalid/lockd"
)

func TestLossOfAnyLockRefusesTheNextStatementWhicheverClientHoldsIt(t *testing.T) {
	j := newJob(t, "pgx")
	other := connect(t)
	for lost := range 4 {
		ctx, locks := t.Context(), []*lockd.Lock{}
		for _, client := range []*lockd.Client{j.client, j.client, other, j.client} {
			_, lock := lockOrder(t, client)
			ctx, locks = lock.Lend(ctx), append(locks, lock)
		}
		transact(ctx, j.db, nil, func(tx *sql.Tx) error {
			must(tx.ExecContext(ctx, "SELECT 1"))
			locks[lost].SimulateLoss()
			expect(t, failure(tx.ExecContext(ctx, "SELECT 1")), lockd.ErrLost)
			return nil
		})
	}
}
