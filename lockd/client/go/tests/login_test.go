// Fenced logins through a real gateway.

package tests

import (
	"fmt"
	"testing"

	"lockd.invalid/lockd"
)

func TestLoginNamesThePermitAndMakesTheOutcomeUnknown(t *testing.T) {
	client := connect(t)
	must(client.Lock(t.Context(), "login/pool", lockd.Permits(2)))
	lock := must(client.Lock(t.Context(), "login/pool", lockd.Permits(2)))
	equal(t, must(lock.Login("app")), fmt.Sprintf("lk~%d~login.2Fpool.231~app", lock.Token()))
	lock.SimulateLoss()
	db := must(lockd.Open("pgx", fmt.Sprintf(postgres().dsn, postgres().gateway)))
	defer db.Close()
	_, err := db.ExecContext(lock.Lend(t.Context()), "SELECT 1")
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)

	shared := must(client.Lock(t.Context(), "login/shared", lockd.Shared()))
	expect(t, failure(shared.Login("app")), lockd.ErrInvalid)
}
