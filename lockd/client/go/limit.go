// Ends the locks whose limit from [AtMost] has passed. The methods run inside Client.step.

package lockd

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"lockd.invalid/lockd/internal/session"
)

// limits lists the session's granted locks that have a limit and are not released, the earliest
// limit first. A lock that is unlocked, but kept by a transaction, stays in the list.
type limits []*Lock

func (q *limits) add(lock *Lock) {
	i, _ := slices.BinarySearchFunc(*q, lock, byLimit)
	*q = slices.Insert(*q, i, lock)
}

func (q *limits) remove(lock *Lock) {
	if i, isListed := slices.BinarySearchFunc(*q, lock, byLimit); isListed {
		*q = slices.Delete(*q, i, i+1)
	}
}

// next returns the earliest limit.
func (q *limits) next() session.Time {
	if len(*q) == 0 {
		return session.Never
	}
	return (*q)[0].limit
}

func byLimit(a, b *Lock) int {
	return cmp.Or(cmp.Compare(a.limit, b.limit), cmp.Compare(a.id, b.id))
}

// setLimit replaces the lock's limit by one that counts from now, or by none if atMost is 0.
func (l *Lock) setLimit(now session.Time, atMost time.Duration) {
	l.client.limits.remove(l)
	if l.atMost, l.limit = atMost, session.Never; atMost > 0 {
		l.limit = now + atMost
		l.client.limits.add(l)
	}
}

// enforceLimits marks each overdue lock as lost and only then releases it, so no check can find the
// lock held after its release was sent.
func (c *Client) enforceLimits(now session.Time) {
	for now >= c.limits.next() {
		lock := c.limits[0]
		loss := fmt.Errorf("%w, AtMost(%v)", ErrHeldTooLong, lock.atMost)
		if lock.ended == nil && c.config.Logger == nil {
			// Warn here, because a holder that exceeds its limit is probably stuck, and will not
			// report the loss itself. With a configured logger, lock.lose logs the loss.
			c.warn("lockd: lost a lock", "lock", lock, "error", loss)
		}
		lock.lose(loss)
		lock.release(now)
	}
}
