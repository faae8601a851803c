// One TLS connection to a node: the greeting, writing, and the detection of silence.

package lockd

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

const (
	pingAfterSilence = 100 * time.Millisecond
	minPatience      = 500 * time.Millisecond // silence after which a search begins
	maxPatience      = time.Second            // a slow greeting may have been a stall, not a slow network
	pingWhilePending = time.Second
	pingWhileIdle    = 4 * time.Second
)

var errUnreachable = errors.New("unreachable")

// A route is a way to the leader: directly, or through a follower that relays the stream.
type route struct {
	address string
	relay   bool
}

type link struct {
	route
	socket   net.Conn // closing it never blocks, unlike closing the TLS connection
	tls      *tls.Conn
	reader   *bufio.Reader
	patience time.Duration
	wake     chan struct{} // tells the writer that out is not empty
	done     chan struct{} // closed when the connection is no longer served
	leader   string        // the address that the cell lists for the node at the far end

	roundTrip time.Duration // of the greeting, without the TLS handshake

	// The fields below are guarded by Client.mu.
	out       []byte
	sentAt    session.Time
	owedFrom  session.Time // the first send since data last arrived, or Never
	pingedAt  session.Time // Never unless a Ping is unanswered
	isSilent  bool
	isSuspect bool // silent, or a renewal is overdue
}

// A redirect is the error of a node that does not lead. It holds the leader's address, if known.
type redirect string

func (r redirect) Error() string {
	if r == "" {
		return "the node knows no leader (`lockd status` shows why)"
	}
	return "the node redirects to " + string(r)
}

// greet connects along a route, and succeeds only if it leads to the leader. It calls connected
// before the TLS handshake.
func (c *Client) greet(
	ctx context.Context, id *identity, to route, timeout time.Duration, connected func(),
) (*link, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	d, err := c.resolver.dial(ctx, to.address)
	if err != nil {
		return nil, c.resolver.failed(d, errorf(errUnreachable, "%w", err))
	}
	connected()
	socket, config := d.socket, id.tls.Clone()
	if config.NextProtos = []string{"lockd/1"}; to.relay {
		config.NextProtos = append(config.NextProtos, "lockd-relay/1")
	}
	metered := &meteredConn{socket, &c.computing}
	l := &link{route: to, socket: socket, tls: tls.Client(metered, config), done: make(chan struct{})}
	l.reader, l.wake = bufio.NewReader(l.tls), make(chan struct{}, 1)
	stop := context.AfterFunc(ctx, func() { socket.Close() })
	if err = c.exchangeGreetings(l, id.cell); !stop() {
		err = errorf(errUnreachable, "no answer")
	}
	if err != nil {
		socket.Close()
		return nil, c.resolver.failed(d, classifyTLS(err))
	}
	metered.computing = new(atomic.Int32) // only greetings count
	l.patience = min(max(minPatience, 2*time.Since(d.begun)), maxPatience)
	l.owedFrom, l.pingedAt = session.Never, session.Never
	return l, nil
}

// A meteredConn takes its greeting out of Client.computing while it waits for the network.
type meteredConn struct {
	net.Conn
	computing *atomic.Int32
}

func (m *meteredConn) Read(buffer []byte) (int, error) {
	m.computing.Add(-1)
	defer m.computing.Add(1)
	return m.Conn.Read(buffer)
}

func (m *meteredConn) Write(data []byte) (int, error) {
	m.computing.Add(-1)
	defer m.computing.Add(1)
	return m.Conn.Write(data)
}

func (c *Client) exchangeGreetings(l *link, cell wire.Cell) error {
	c.computing.Add(1)
	defer c.computing.Add(-1)
	greeting := wire.AppendFrame(wire.AppendFrame(nil, wire.Hello(cell)), wire.Ping())
	if _, err := l.tls.Write(greeting); err != nil {
		return err
	}
	var node uint64
	sent := time.Now()
	for welcomed := false; ; {
		frame, err := c.read(l)
		switch {
		case err != nil:
			return err
		case frame.Tag == wire.Welcome && frame.Cell != cell:
			return errorf(ErrRefused, "the node belongs to cell %x, not %x: check `cell` and `nodes`",
				frame.Cell, cell)
		case frame.Tag == wire.Welcome && frame.Number != wire.Version:
			return errorf(ErrRefused, "the node speaks version %d of the protocol, which this client "+
				"does not: upgrade the node", frame.Number)
		case frame.Tag == wire.Welcome:
			welcomed, node = true, frame.Node
		case frame.Tag == wire.Members:
			if i := slices.Index(frame.Nodes, node); i >= 0 {
				l.leader = frame.Addresses[i]
			}
		case frame.Tag == wire.Pong && welcomed:
			l.roundTrip = time.Since(sent)
			return nil
		}
	}
}

// classifyTLS marks the TLS errors that a retry with the same certificates would repeat, and adds
// an explanation if the connection was closed during the initial Hello/Welcome exchange.
func classifyTLS(err error) error {
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return errorf(ErrRefused, "the node is not trusted; check `ca` and `nodes`: %w", err)
	}
	if alert, ok := errors.AsType[*net.OpError](err); ok && alert.Op == "remote error" {
		return errorf(ErrRefused, "the node rejects this client; check `certificate`: %w", err)
	}
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
		return fmt.Errorf("the node is busy, or this is not a node's port: %w", err)
	}
	return err
}

// read returns the next frame. A frame that ends the connection's use becomes an error.
func (c *Client) read(l *link) (frame wire.Frame, err error) {
	payload, err := wire.ReadFrame(l.reader)
	if err == nil {
		frame, err = wire.Decode(payload)
	}
	switch {
	case err != nil:
	case frame.Tag == wire.Redirect:
		err = redirect(frame.Text)
	case frame.Tag == wire.Dismissed && frame.Code == wire.KindExpired:
		// The node's text contains only the date.
		const text = "the certificate has expired (%s): renew it with `lockd cert renew`"
		err = errorf(ErrRefused, text, frame.Text)
	case frame.Tag == wire.Dismissed && frame.Code <= wire.LastFinalKind:
		err = errorf(ErrRefused, "%s", frame.Text)
	case frame.Tag == wire.Dismissed || frame.Tag == wire.Bye:
		err = fmt.Errorf("the node closed the connection: %s", frame.Text)
	case frame.Tag == wire.Members:
		err = c.learnMembers(frame)
	}
	return frame, err
}

// write sends queued frames until l.done is closed. It runs in a goroutine of its own, so that a
// full socket blocks neither callers nor the lease's timer.
func (c *Client) write(l *link) {
	var batch []byte
	for {
		select {
		case <-l.done:
			return
		case <-l.wake:
		}
		c.mu.Lock()
		batch, l.out = l.out, batch[:0]
		c.mu.Unlock()
		if _, err := l.tls.Write(batch); err != nil {
			l.socket.Close()
			return
		}
	}
}

// send queues a frame.
func (l *link) send(now session.Time, payload []byte) {
	l.out = wire.AppendFrame(l.out, payload)
	l.sentAt, l.owedFrom = now, min(l.owedFrom, now)
	signal(l.wake)
}

// heard records the arrival of a frame.
func (l *link) heard(tag wire.Tag) {
	if l.owedFrom = session.Never; tag == wire.Pong {
		l.pingedAt = session.Never
	}
}

// assess updates isSilent and isSuspect, and returns the time at which it must be called again. Any
// frame ends a silence. But a leader that is cut off from the other nodes still answers Pings, so a
// connection stays suspect while its renewal is overdue.
func (l *link) assess(now session.Time, pending bool, overdueAt session.Time) session.Time {
	next, silentAt := l.probe(now, pending)
	l.isSilent, l.isSuspect = now >= silentAt, now >= min(silentAt, overdueAt)
	for _, at := range []session.Time{silentAt, overdueAt} {
		if at > now {
			next = min(next, at)
		}
	}
	return next
}

// probe sends a Ping if one is due. It returns the time of the next probe, and the time from which
// the connection counts as silent.
func (l *link) probe(now session.Time, pending bool) (next, silentAt session.Time) {
	if next = l.sentAt + pingWhileIdle; pending {
		next = l.sentAt + pingWhilePending
	}
	if l.owedFrom != session.Never && l.pingedAt == session.Never {
		next = l.owedFrom + pingAfterSilence
	}
	if now >= next {
		l.send(now, wire.Ping())
		l.pingedAt = min(l.pingedAt, now)
		next = now + pingWhilePending
	}
	if l.owedFrom == session.Never || l.pingedAt == session.Never {
		return next, session.Never
	}
	// The timeout also counts from the last Ping, so that the node has time to answer if this process
	// was itself paused.
	return next, max(l.owedFrom, l.pingedAt-pingAfterSilence) + l.patience
}
