// Fenced logins through a real gateway.

package tests

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"lockd.invalid/lockd"
)

func TestLoginFencesWorkWithoutTheLocksContext(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		client := connect(t)
		order, lock := lockOrder(t, client)
		dsn := strings.Replace(fmt.Sprintf(p.dsn, p.gateway), "app@", "importer@", 1)
		index := slices.IndexFunc(libraries, func(l library) bool { return l.name == p.library })
		own := libraries[index].open(t, must(lock.Login(dsn)))
		check(own.execute(entry(order, lock.Token())))
		lock.SimulateLoss()
		admitSuccessor(t, p.database, must(client.Lock(t.Context(), lock.Name())))
		for range 2 { // on the old connection, and then perhaps on a new one
			equal(t, own.execute(entry(order, 0)) != nil, true)
		}
		expectLedger(t, p.database, order, lock)
	})
}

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
