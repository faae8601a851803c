// The client's current connection: its adoption, its silence and its end.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

// maxUnwrittenBytes bounds the frames that pile up behind the full socket of a silent connection.
const maxUnwrittenBytes = 4 << 20

// roundTripsPerTTL is the number of round trips in the TTL that the client recommends.
const roundTripsPerTTL = 7

// serve reads and writes an adopted connection until it ends or is replaced.
func (c *Client) serve(ctx context.Context, l *link) {
	defer close(l.done)
	defer context.AfterFunc(ctx, func() { l.socket.Close() })()
	go c.write(l)
	for isCurrent := true; isCurrent; {
		frame, err := c.read(l)
		reason, isRefused := "", errors.Is(err, ErrRefused)
		if err != nil {
			reason = err.Error()
		}
		c.step(func(now session.Time) {
			switch {
			case c.link != l:
			case err == nil:
				c.receive(now, frame)
			default:
				if c.disconnect(now, reason); isRefused {
					c.expiries.Clear() // an old node dismisses a client for an unknown query
				}
			}
			isCurrent = c.link == l
		})
	}
}

// The methods below run under c.mu.

// isConnected reports whether the client has a connection on which the leader answers.
func (c *Client) isConnected() bool {
	return c.link != nil && !c.link.isSilent
}

func (c *Client) needsSearch() bool {
	return c.link == nil || c.link.isSuspect
}

// adopt switches to a connection that a leader has answered, unless the old one has recovered.
func (c *Client) adopt(now session.Time, l *link) bool {
	if !c.needsSearch() {
		return false
	}
	if c.link != nil {
		c.disconnect(now, "the node does not answer")
	}
	c.link, l.sentAt = l, now
	c.noteConnected()
	c.noteRoundTrip(l.roundTrip)
	clear(c.failures)
	if c.expiries.Connected(); c.session != nil {
		c.session.Connected(now)
	}
	for _, query := range c.queries {
		l.send(now, query.frame)
	}
	return true
}

func (c *Client) receive(now session.Time, frame wire.Frame) {
	if c.link.heard(frame.Tag); frame.Tag == wire.Answer {
		c.answer(frame)
		c.expiries.Receive(now, frame)
	} else if c.session != nil {
		c.session.Receive(now, frame)
	}
}

// watchLink starts a search beside a suspect connection, and cancels it when that recovers. It
// returns the time at which it must be called again.
func (c *Client) watchLink(now session.Time) session.Time {
	l, overdueAt, pending := c.link, session.Never, len(c.queries) > 0
	if c.session != nil {
		overdueAt, pending = c.session.SuspectAt(), pending || c.session.Pending()
	}
	wasSilent, wasSuspect := l.isSilent, l.isSuspect
	next := l.assess(now, pending, overdueAt)
	if l.isSilent && !wasSilent {
		c.noteDisconnected("the node does not answer")
	} else if wasSilent && !l.isSilent {
		c.noteConnected()
	}
	if l.isSuspect && !wasSuspect {
		signal(c.searchDue)
	} else if wasSuspect && !l.isSuspect {
		c.ended = append(c.ended, cancellation{c.endSearch, nil})
		clear(c.failures)
	}
	if l.isSilent && len(l.out) > maxUnwrittenBytes {
		c.disconnect(now, "the node does not read")
	}
	return next
}

func (c *Client) disconnect(now session.Time, reason string) {
	go c.link.socket.Close()
	if c.isConnected() {
		c.noteDisconnected(reason)
	}
	if c.link = nil; c.session != nil {
		c.session.Disconnected(now)
	}
	signal(c.searchDue)
}

func (c *Client) noteConnected() {
	c.since, c.warnAt = time.Now(), session.Never
	c.log(slog.LevelInfo, "lockd: connected", "address", c.link.address, "relayed", c.link.relay)
}

// noteRoundTrip warns once if a renewal would be answered only after the end of its lease. A frozen
// node is silent too, so only a measured round trip counts as evidence.
func (c *Client) noteRoundTrip(roundTrip time.Duration) {
	wasKnown := c.shortTTL != ""
	if c.shortTTL = ""; roundTrip <= c.config.TTL/2 {
		return
	}
	const text = "a round trip takes %v, which is too long for a TTL of %v; set a TTL of at least %v"
	enough := (roundTripsPerTTL * roundTrip).Truncate(time.Second) + time.Second
	c.shortTTL = fmt.Sprintf(text, roundTrip.Round(time.Millisecond), c.config.TTL, enough)
	if !wasKnown {
		c.warn("lockd: cannot keep a session", "error", c.shortTTL)
	}
}

func (c *Client) noteDisconnected(reason string) {
	c.since, c.warnAt = time.Now(), c.clock.elapsed+c.config.Timeout
	if !c.closed {
		c.log(slog.LevelWarn, "lockd: disconnected", "address", c.link.address, "reason", reason)
	}
}

// warnIfOutOfReach logs an outage once, when it has outlasted the timeout and an attempt to connect
// has shown a cause. Otherwise an idle client would hide a wrong address until its first use.
func (c *Client) warnIfOutOfReach(now session.Time) {
	if now >= c.warnAt && !c.closed && c.describeFailures() != "" {
		c.warnAt = session.Never
		c.warn("lockd: cannot reach the cell, and keeps trying", "error", c.unavailable())
	}
}

// signal wakes the receiver of a channel that has room for one signal.
func signal(channel chan<- struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}
