// The round trips between the client and the gateway.

package tests

import (
	"bytes"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
)

// A flightCounter counts the requests that follow an answer on its connections.
type flightCounter struct {
	net.Listener
	answered atomic.Bool
	flights  atomic.Int32
}

func (l *flightCounter) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return countedConn{conn, l}, err
}

type countedConn struct {
	net.Conn
	counter *flightCounter
}

func (c countedConn) Read(data []byte) (int, error) {
	n, err := c.Conn.Read(data)
	// pgx pings a connection that was idle for a second, as it may be on a busy machine.
	isPing := bytes.Contains(data[:n], []byte("-- ping"))
	if n > 0 && !isPing && c.counter.answered.Swap(false) {
		c.counter.flights.Add(1)
	}
	return n, err
}

func (c countedConn) Write(data []byte) (int, error) {
	c.counter.answered.Store(true)
	return c.Conn.Write(data)
}

func TestFencedWriteTakesTheDocumentedRoundTrips(t *testing.T) {
	documented := map[string]int32{"pgxpool": 6, "pgx stdlib": 5, "pq": 5, "gorm": 5, "mysql": 9}
	for _, l := range libraries {
		t.Run(l.name, func(t *testing.T) {
			counter := &flightCounter{Listener: must(net.Listen("tcp", "127.0.0.1:0"))}
			defer counter.Close()
			go forward(counter, "tcp", "127.0.0.1:"+l.database().gateway)
			p := l.openAt(t, fmt.Sprint(counter.Addr().(*net.TCPAddr).Port))
			order, lock := lockOrder(t, connect(t))
			for range 2 {
				counter.flights.Store(0)
				expect(t, p.fenced(t.Context(), lock, writing(order, lock)))
			}
			equal(t, counter.flights.Load(), documented[l.name])
		})
	}
}
