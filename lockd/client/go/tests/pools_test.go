// The pool test: eight workers share two connections, their locks are broken at random, and other
// requests write without a lock. LOCKD_POOL_WRITES sets the number of writes for each library.

package tests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

const noLock = 0 // the token that a request without a lock writes

var poolWrites = must(strconv.Atoi(cmp.Or(os.Getenv("LOCKD_POOL_WRITES"), "80")))

func TestFencedLetsNoStaleOrUnlockedWriteThroughAPool(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		w := newWorkload(t, p, "ledger")
		w.runUntil(func(c counts) bool {
			return (c.Written >= poolWrites && c.Lost >= 2) || c.Other > poolWrites
		})
		found := w.audit()
		t.Logf("%+v %+v", found, w.counts)
		equal(t, found.Stale, 0)
		equal(t, found.Unlocked, 0)
		equal(t, w.Written >= poolWrites && w.Lost >= 2 && w.WithoutLock > 0, true)
		// Each commit with an unknown outcome may have added its two ledger entries.
		equal(t, w.Written <= found.Entries && found.Entries <= w.Written+2*w.Unknown, true)
	})
}

func TestPlainPoolWithoutAGuardRuleLetsBothThrough(t *testing.T) {
	forEachServer(t, func(t *testing.T, d *database) {
		db := d.open(t, fmt.Sprintf(d.dsn, d.gateway))
		db.SetMaxOpenConns(2)
		p := pool{database: d, execute: func(text string) error { return failure(db.Exec(text)) }}
		p.fenced = func(ctx context.Context, _ *lockd.Lock, w work) error { return w(ctx, p.execute) }
		w := newWorkload(t, p, "plain_ledger")
		eventually(t, "the audit finds both kinds of write", func() bool {
			broken := w.Broken + 4
			w.runUntil(func(c counts) bool { return c.Broken >= broken })
			found := w.audit()
			return found.Stale > 0 && found.Unlocked > 0
		})
		t.Logf("%+v %+v", w.audit(), w.counts)
	})
}

type counts struct{ Written, Broken, Lost, Unknown, Other, WithoutLock int }

type findings struct{ Stale, Unlocked, Entries int }

type workload struct {
	t      *testing.T
	client *lockd.Client
	pool   pool
	table  string
	orders [3]int

	mu sync.Mutex
	counts
	newest map[int]uint64 // the highest token that was written to each order
}

func newWorkload(t *testing.T, p pool, table string) *workload {
	w := &workload{t: t, client: connect(t), pool: p, table: table, newest: map[int]uint64{}}
	for i := range w.orders {
		w.orders[i], _ = newOrder()
	}
	return w
}

func (w *workload) locked(access func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	access()
}

func (w *workload) runUntil(isDone func(counts) bool) {
	var workers sync.WaitGroup
	repeat := func(request func(order int)) {
		workers.Go(func() {
			for done := false; !done; w.locked(func() { done = isDone(w.counts) }) {
				request(w.orders[rand.N(len(w.orders))])
			}
		})
	}
	for range 8 {
		repeat(w.writeUnderLock)
	}
	repeat(w.writeWithoutLock)
	workers.Wait()
}

func (w *workload) writeUnderLock(order int) {
	lock := must(w.client.Lock(w.t.Context(), lockOf(order)))
	defer lock.Unlock(w.t.Context())
	breakRate := 0.1 // a short run needs a high rate to see breaks at all
	if poolWrites > 1000 {
		breakRate = 0.01
	}
	err := w.pool.fenced(w.t.Context(), lock, func(_ context.Context, execute executor) error {
		for range 2 {
			if rand.Float64() < breakRate/2 {
				w.stall(lock, order)
			}
			if err := execute(entryIn(w.table, order, lock.Token())); err != nil {
				return err
			}
			w.locked(func() { w.newest[order] = max(w.newest[order], lock.Token()) })
		}
		return nil
	})
	w.locked(func() {
		switch {
		case err == nil:
			w.Written += 2
		case errors.Is(err, lockd.ErrLost):
			w.Lost++
		case errors.Is(err, lockd.ErrCommitUnknown):
			w.Unknown++
		default:
			w.Other++
		}
	})
}

// stall loses the lock and lets the next holder write, unless that holder cannot get a connection.
func (w *workload) stall(lock *lockd.Lock, order int) {
	if breakLock(lock.Name(), "--now") != nil {
		return // an earlier break has taken the lock, and it has no holder now
	}
	w.locked(func() { w.Broken++ })
	for turn, overtaken := 0, false; turn < 50 && !overtaken; turn++ {
		time.Sleep(10 * time.Millisecond)
		w.locked(func() { overtaken = w.newest[order] > lock.Token() })
	}
}

func (w *workload) writeWithoutLock(order int) {
	w.locked(func() { w.WithoutLock++ })
	w.pool.execute(entryIn(w.table, order, noLock))
	time.Sleep(5 * time.Millisecond)
}

// audit reads the ledgers. A write is stale if a higher token precedes it.
func (w *workload) audit() (found findings) {
	for _, order := range w.orders {
		var highest uint64
		for _, token := range w.pool.tokensIn(w.table, order) {
			if found.Entries++; token == noLock {
				found.Unlocked++
			} else if token < highest {
				found.Stale++
			}
			highest = max(highest, token)
		}
	}
	return found
}
