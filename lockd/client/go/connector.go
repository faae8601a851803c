// The ways to wrap a pool of database/sql. The files connector_*.go implement the wrapper, with the
// public interfaces of database/sql/driver.

package lockd

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"io"
)

// Open is [sql.Open] for a wrapped pool: see [NewConnector].
func Open(driverName, dataSourceName string, options ...PoolOption) (*sql.DB, error) {
	plain, err := sql.Open(driverName, dataSourceName) // the only way to look up a driver
	if err != nil {
		return nil, err
	}
	defer plain.Close()
	inner := wrappedDriver{inner: plain.Driver(), options: options}
	wrapped, err := inner.OpenConnector(dataSourceName)
	if err != nil {
		return nil, err
	}
	return sql.OpenDB(wrapped), nil
}

// NewConnector wraps the connector of a gateway for PostgreSQL, MariaDB or MySQL; pass the result
// to [sql.OpenDB]. Each transaction and autocommit statement then presents the tickets of the locks
// in its context: see [Lock.Lend].
//
// Statements with the context of [WithoutLocks] reach the driver unchanged. All others, reads
// included, get [ErrNoLock]: see [Strict]. So a call that takes no context, such as [sql.DB.Exec]
// or [sql.Tx.Exec], is refused unless a lock has joined its transaction. Pings, commits and
// rollbacks always pass.
//
// Put a tracer such as otelsql around the result, where it sees no ticket. For a *pgxpool.Pool,
// wrap stdlib.GetPoolConnector(pool), and call SetMaxIdleConns(0) on the [sql.DB]. For pgx's
// CopyFrom, see [DriverConn]. bun's NewListener and CopyFrom panic on a wrapped pool, so give bun
// a [Lock.Login].
//
// Under a lock, the pool differs from a plain one in these ways:
//   - A statement that PostgreSQL cannot run in a transaction, such as VACUUM or CREATE INDEX
//     CONCURRENTLY, is refused. Run it on a connection of [Lock.Login].
//   - A query outside a transaction commits before it returns. If its result exceeds 4 MiB, it
//     commits later, so check [sql.Rows.Err].
//   - The rows that such a query has read before its commit no longer reach the driver's
//     [driver.RowsColumnScanner]. pgx's arrays, ranges and JSON still scan as usual. For the
//     special destinations of another driver, run the query in a transaction.
//   - An open transaction keeps its lock even after [Lock.Unlock]. To take that lock again
//     meanwhile, pass the same [Owner] to both acquisitions.
//   - After a loss, every statement with the lock's context is refused. So with a job library, take
//     the lock inside the job's function. Around the library's Start, a loss would also fail the
//     library's own statements.
func NewConnector(inner driver.Connector, options ...PoolOption) driver.Connector {
	return newConnector(inner, options...)
}

// NewDriver is [NewConnector] for libraries that take the name of a driver. Pass the result to
// [sql.Register].
func NewDriver(inner driver.Driver, options ...PoolOption) driver.Driver {
	return wrappedDriver{inner: inner, options: options}
}

// NewTestConnector is [NewConnector] for tests that have no gateway, with any database. It refuses
// work without a lock and the work of a lock that is known to be lost, and counts
// [Lock.FencedTransactions]. It presents no ticket, so it does not stop a paused holder, and it
// discards no connection after a loss.
func NewTestConnector(inner driver.Connector, options ...PoolOption) driver.Connector {
	wrapped := newConnector(inner, options...)
	wrapped.isForTests = true
	return wrapped
}

// A PoolOption changes a wrapped pool.
type PoolOption struct {
	apply func(*connector)
}

// Strict says whether a pool refuses work that has neither a lock nor [WithoutLocks], as it does by
// default. With Strict(false), the pool treats all work as if it were inside WithoutLocks, so a
// statement that lacks its lock's context runs unfenced and gets no error. That is for programs
// whose entry points cannot be listed, and for those that `lockd lock --login` fences.
func Strict(isStrict bool) PoolOption {
	return PoolOption{func(c *connector) { c.isLax = !isStrict }}
}

// LendTo returns a wrapped connector whose work has this lock, for code that passes no context.
// [WithoutLocks] leaves the lock only if it is given a context that has the lock. Pass the result
// to [sql.OpenDB], and close that pool after the work; inner stays open.
func (l *Lock) LendTo(inner driver.Connector) driver.Connector {
	wrapped := newConnector(inner)
	wrapped.locks, wrapped.isBorrowed = withLock(wrapped.locks, lentLock{lock: l}), true
	return wrapped
}

// DriverConn returns the driver's own connection for the argument of [sql.Conn.Raw], as pgx's
// CopyFrom needs. If ctx has locks, the connection must be in a transaction, which DriverConn
// fences. Do not keep the result: its work after that transaction is not fenced. Like a statement,
// the call can get [ErrNoLock].
func DriverConn(ctx context.Context, raw any) (any, error) {
	wrapped, ok := belowTracers(raw).(interface {
		expose(context.Context) (driver.Conn, error)
	})
	if !ok {
		return raw, nil
	}
	return wrapped.expose(ctx)
}

type connector struct {
	driver.Connector
	locks      []lentLock
	isBorrowed bool
	isForTests bool
	isLax      bool // see Strict
}

func newConnector(inner driver.Connector, options ...PoolOption) *connector {
	result := connector{Connector: inner}
	if wrapped, ok := inner.(*connector); ok {
		result = *wrapped
	}
	for _, option := range options {
		if option.apply != nil {
			option.apply(&result)
		}
	}
	return &result
}

func (c *connector) Connect(ctx context.Context) (driver.Conn, error) {
	inner, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &wrappedConn{connector: c, inner: inner}, nil
}

// Driver returns a wrapped driver, because tracers open their own pools with it.
func (c *connector) Driver() driver.Driver {
	return wrappedDriver{c.Connector.Driver(), []PoolOption{Strict(!c.isLax)}, c.locks}
}

func (c *connector) Close() error {
	if closer, ok := c.Connector.(io.Closer); ok && !c.isBorrowed {
		return closer.Close()
	}
	return nil
}

type wrappedDriver struct {
	inner   driver.Driver
	options []PoolOption
	locks   []lentLock
}

func (d wrappedDriver) Open(name string) (driver.Conn, error) {
	return d.wrap(namedConnector{d.inner, name}).Connect(context.Background())
}

func (d wrappedDriver) OpenConnector(name string) (driver.Connector, error) {
	var inner driver.Connector = namedConnector{d.inner, name}
	if opener, ok := d.inner.(driver.DriverContext); ok {
		var err error
		if inner, err = opener.OpenConnector(name); err != nil {
			return nil, err
		}
	}
	return d.wrap(inner), nil
}

// wrap passes on the locks of [Lock.LendTo], which no context carries.
func (d wrappedDriver) wrap(inner driver.Connector) *connector {
	wrapped := newConnector(inner, d.options...)
	for _, lock := range d.locks {
		wrapped.locks = withLock(wrapped.locks, lock)
	}
	return wrapped
}

type namedConnector struct {
	driver driver.Driver
	name   string
}

func (c namedConnector) Connect(context.Context) (driver.Conn, error) {
	return c.driver.Open(c.name)
}

func (c namedConnector) Driver() driver.Driver { return c.driver }

// maxWrappers bounds the search for the connection below tracers.
const maxWrappers = 4

// belowTracers unwraps the connections of otelsql, and of other wrappers with its method Raw.
func belowTracers(conn any) any {
	for range maxWrappers {
		if tracer, ok := conn.(interface{ Raw() driver.Conn }); ok {
			conn = tracer.Raw()
		}
	}
	return conn
}
