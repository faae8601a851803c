// The clock that measures leases. lockd/PROTOCOL.md explains the requirements under "The lease
// rule".

package lockd

import (
	"time"

	"lockd.invalid/lockd/internal/session"
)

const (
	// If the wall clock gains less than this on the monotonic clock, that is jitter, not a suspend of
	// the machine.
	minSuspend = 50 * time.Millisecond
	// Timers stop during a suspend, so the client reads the clock at least this often.
	maxSleep = time.Second
)

// leaseOf returns how long a client relies on a renewal. Its clock and the cell's may each be off
// by 1 %, and a time daemon may slow its clock by another 10 %.
func leaseOf(ttl time.Duration) time.Duration {
	exact := ttl.Milliseconds()*990/1010 - 2
	return time.Duration(exact-exact/10) * time.Millisecond
}

// A clock adds the time that the machine was suspended to Go's monotonic clock, which skips it.
type clock struct {
	last    time.Time
	elapsed session.Time
}

func (c *clock) now() session.Time {
	now := time.Now()
	if !c.last.IsZero() {
		c.advance(now.Sub(c.last), now.Round(0).Sub(c.last)) // Round(0) selects the wall clock
	}
	c.last = now
	return c.elapsed
}

func (c *clock) advance(monotonic, wall time.Duration) {
	if wall > monotonic+minSuspend {
		c.elapsed += wall
	} else {
		c.elapsed += monotonic
	}
}

// toTime converts a reading of this clock to a time that works with [time.Until].
func (c *clock) toTime(reading session.Time) time.Time {
	return c.last.Add(reading - c.elapsed)
}
