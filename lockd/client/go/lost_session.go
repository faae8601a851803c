// Ends a session whose lease has run out, once the program has released all its locks. Until then,
// unfenced work may still be stopping. The methods run inside Client.step.

package lockd

import "lockd.invalid/lockd/internal/session"

// A lostSession is referenced only by its locks, so a lock that is never unlocked leaks nothing.
type lostSession struct {
	id    uint64
	epoch uint64 // of the cell, when the session was opened
	locks int    // granted, and not yet released by Unlock and by their transactions
}

func (c *Client) loseSession(now session.Time) {
	lost := &lostSession{id: c.session.Number(), epoch: c.openedIn}
	for _, lock := range c.locks {
		if isClosed(lock.decided) && !lock.freed {
			lock.lostWith = lost
			lost.locks++
		}
	}
	c.endSession(c.leaseRanOut())
	c.expireIfUnused(now, lost)
}

func (c *Client) expireIfUnused(now session.Time, lost *lostSession) {
	if lost.locks == 0 && !wasRestored(lost.epoch, c.epoch) {
		c.lastID++
		c.expiries.Add(now, lost.id, c.lastID, c.config.TTL)
	}
}

// sendExpiries returns the time at which it must be called again.
func (c *Client) sendExpiries(now session.Time) session.Time {
	if c.expiries.Advance(now, c.isConnected()); c.link == nil || c.closed {
		return session.Never
	}
	frames, next := c.expiries.Drain(now)
	for _, frame := range frames {
		c.link.send(now, frame)
	}
	return next
}

// wasRestored reports whether the cell was restored from a backup between two epochs. A session's
// number means nothing in the restored cell.
func wasRestored(earlier, later uint64) bool {
	return later > earlier && later-earlier > maxEpochsBehind
}
