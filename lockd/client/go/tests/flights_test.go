// The round trips between the client and the gateway.

package tests

import (
	"bytes"
	"context"
	"database/sql"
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
	documented := map[string]int32{
		"pgxpool": 6, "wrapped pgx": 4, "wrapped pq": 4, "wrapped mysql": 4,
	}
	for _, l := range libraries {
		t.Run(l.name, func(t *testing.T) {
			counter, port := countFlights(t, l.database())
			p := l.openAt(t, port)
			order, lock := lockOrder(t, connect(t))
			for range 2 {
				counter.flights.Store(0)
				expect(t, p.fenced(t.Context(), lock, writing(order, lock)))
			}
			equal(t, counter.flights.Load(), documented[l.name])
		})
	}
}

func TestWrappedPoolAddsOnlyTheDocumentedRoundTrips(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		counter, port := countFlights(t, j.database)
		db := j.openAt(t, port)
		flights := func(run func()) int32 {
			run()
			counter.flights.Store(0)
			run()
			return counter.flights.Load()
		}
		count := func(ctx context.Context) [2]int32 {
			const write = "UPDATE counters SET n = n WHERE id = 0"
			return [2]int32{flights(func() { must(db.ExecContext(ctx, write)) }), flights(func() {
				check(transact(ctx, db, nil, func(tx *sql.Tx) error {
					return failure(tx.ExecContext(ctx, write))
				}))
			})}
		}
		equal(t, count(j.ctx), [2]int32{map[string]int32{"pgx": 4, "mysql": 2}[j.driver], 4})
		equal(t, count(unlocked), [2]int32{1, 3})
	})
}

func countFlights(t *testing.T, d *database) (counter *flightCounter, port string) {
	counter = &flightCounter{Listener: must(net.Listen("tcp", "127.0.0.1:0"))}
	t.Cleanup(func() { counter.Close() })
	go forward(counter, "tcp", "127.0.0.1:"+d.gateway)
	return counter, fmt.Sprint(counter.Addr().(*net.TCPAddr).Port)
}
