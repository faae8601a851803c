// The client's state and log, and the printed forms of its types, which omit the tickets.

package lockd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"time"

	"lockd.invalid/lockd/internal/session"
)

// maxQueuedRecords bounds the records that wait for a slow logger. Further ones are dropped.
const maxQueuedRecords = 1024

// State describes a client's connection to the cell.
type State struct {
	// Connected reports whether the client has a connection on which the leader answers. It is
	// false for a moment at each change or stall of the leader, which costs no lock unless it
	// outlasts the lease.
	Connected bool
	// Since is the time at which Connected last changed, or else the time of [Connect].
	Since time.Time
	// Address is the address that the client is connected to.
	Address string
	// Err is nil while the client is connected, and otherwise an [ErrUnavailable], [ErrRefused] or
	// [ErrClosed] with the cause.
	Err error
}

// State returns the state of the connection, for health checks. It does not wait for the network.
// The client notices a silent node within 5 s.
func (c *Client) State() (state State) {
	c.step(func(session.Time) {
		state.Since = c.since
		if c.closed {
			state.Err = ErrClosed
		} else if c.isConnected() {
			state.Connected, state.Address = true, c.link.address
		} else if refusal, conclusive := c.refusal(); conclusive {
			state.Err = refusal
		} else {
			state.Err = errorf(ErrUnavailable, "searching for the leader%s", c.describeFailures())
		}
	})
	return state
}

// log queues a record for the logger. It never blocks, so the caller may hold c.mu.
func (c *Client) log(level slog.Level, message string, attributes ...any) {
	if c.records == nil {
		return
	}
	record := slog.NewRecord(time.Now(), level, message, 0)
	record.Add(attributes...)
	select {
	case c.records <- record:
	default:
	}
}

// warn logs trouble that no call would report, even without [Config.Logger]. It does not wait,
// because the handler may need c.mu or the caller's own connection.
func (c *Client) warn(message string, attributes ...any) {
	go cmp.Or(c.config.Logger, slog.Default()).Warn(message, attributes...)
}

// writeLog passes the queued records to the logger, until the client has stopped.
func (c *Client) writeLog() {
	ctx, handler := context.Background(), c.config.Logger.Handler()
	for !isClosed(c.stopped) || len(c.records) > 0 {
		select {
		case record := <-c.records:
			if handler.Enabled(ctx, record.Level) {
				handler.Handle(ctx, record)
			}
		case <-c.stopped:
		}
	}
}

// Format prints the lock's names and tokens, for every verb.
func (l *Lock) Format(state fmt.State, verb rune) {
	for i, grant := range l.grants {
		if i > 0 {
			io.WriteString(state, ", ")
		}
		grant.Format(state, verb)
	}
}

// LogValue returns the lock's name and token, or all of them after [Client.LockAll].
func (l *Lock) LogValue() slog.Value {
	if l != nil && len(l.grants) == 1 {
		return l.grants[0].LogValue()
	}
	return slog.StringValue(fmt.Sprint(l))
}

// Format prints the grant's name and token, for every verb.
func (g Grant) Format(state fmt.State, _ rune) {
	fmt.Fprintf(state, "%s (token %d)", g.Name, g.Token)
}

// LogValue returns the grant's name and token.
func (g Grant) LogValue() slog.Value {
	return slog.GroupValue(slog.String("name", g.Name), slog.Uint64("token", g.Token))
}
