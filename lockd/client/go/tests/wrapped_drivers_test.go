// A wrapped pool keeps the results, errors and special calls of its driver.

package tests

import (
	"bytes"
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/XSAM/otelsql"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/jackc/pgx/v5/tracelog"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"lockd.invalid/lockd"
)

// describe returns all that a caller can learn from a query.
func describe(rows *sql.Rows, err error) string {
	if err != nil {
		return fmt.Sprintf("%T %[1]v", err)
	}
	var text strings.Builder
	for more := true; more; more = rows.NextResultSet() {
		var row []any
		for _, column := range must(rows.ColumnTypes()) {
			fmt.Fprint(&text, *column)
			row = append(row, new(any))
		}
		for rows.Next() {
			check(rows.Scan(row...))
			for _, value := range row {
				fmt.Fprintf(&text, "%T %[1]s", *value.(*any))
			}
		}
	}
	return fmt.Sprint(text.String(), rows.Err(), rows.Close())
}

func TestResultsAndErrorsAreThoseOfTheDriver(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		direct := openConnector(t, j.connector(j.port))
		for query, arguments := range map[string][]any{
			"SELECT id, NULL, '', id * 1.5 FROM counters ORDER BY id":        nil,
			"SELECT repeat(concat(id), 7000) FROM counters ORDER BY id":      nil,
			"SELECT id FROM counters WHERE id = " + j.placeholder():          {7},
			"SELECT id FROM counters WHERE false AND n = " + j.placeholder(): {7},
			"INSERT INTO counters VALUES (1, 0)":                             nil,
			"BEGIN NOT ATOMIC SELECT 1; SELECT 'a', 2; END":                  nil,
			"SELECT 1; SELECT 'a', 2":                                        nil,
		} {
			if j.driver == "mysql" && strings.HasPrefix(query, "SELECT 1;") {
				continue // the gateway refuses several autocommit statements under one ticket
			}
			got := describe(j.db.QueryContext(j.ctx, query, arguments...))
			if want := describe(direct.Query(query, arguments...)); got != want {
				t.Errorf("%s: got %.300s, want %.300s", query, got, want)
			}
		}
		j.expectClean(t)
	})
}

func TestAutocommitQueryHasCommittedBeforeItsFirstRow(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		defer must(j.db.QueryContext(j.ctx, j.write+" RETURNING position")).Close()
		equal(t, j.written(), 1)
	})
}

func TestLongResultKeepsItsLockUntilItIsClosed(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		conn := must(j.db.Conn(j.ctx))
		defer conn.Close()
		rows := must(conn.QueryContext(j.ctx, "SELECT repeat('a', 20000) FROM counters"))
		defer rows.Close()
		contains(t, failure(conn.ExecContext(j.ctx, j.write)), "still reading rows")
		check(j.lock.Unlock(j.ctx))
		expect(t, j.lock.Err())
		check(rows.Close())
		expect(t, j.lock.Err(), lockd.ErrUnlocked)
	})
}

func TestCancelledStatementFreesItsLockAndItsConnection(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		sleep := map[string]string{"pgx": "SELECT pg_sleep(600)", "mysql": "SELECT sleep(600)"}[j.driver]
		running := map[string]string{
			"pgx": "pg_stat_activity WHERE query", "mysql": "information_schema.processlist WHERE info",
		}[j.driver]
		sleep += fmt.Sprint(", ", j.order)
		ctx, cancel := context.WithCancel(j.ctx)
		defer cancel()
		result := background(func() error { return failure(j.db.ExecContext(ctx, sleep)) })
		admin := j.open(t, j.admin)
		eventually(t, "the statement runs", func() bool {
			return must(number(admin.QueryRow("SELECT count(*) FROM "+running+" = '"+sleep+"'"))) > 0
		})
		cancel()
		contains(t, receive(t, result), "cancel")
		j.expectClean(t)
	})
}

func TestStatementThatIsNotSentLeavesNoTicket(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		equal(t, failure(j.db.ExecContext(j.ctx, "SELECT "+j.placeholder(), 1, 2)) != nil, true)
		j.expectClean(t)
	})
}

func TestSettingsAndTableLocksPrecedeTheSnapshot(t *testing.T) {
	forPostgresDrivers(t, func(t *testing.T, j *job) {
		expect(t, transact(j.ctx, j.db, nil, func(tx *sql.Tx) (err error) {
			must(tx.Exec("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
			must(tx.Exec("LOCK TABLE ledger"))
			return failure(tx.Exec(j.write))
		}))
		check(j.exec("SET default_transaction_isolation = serializable"))
		check(j.exec(j.write))
		check(j.exec("SET default_transaction_read_only = on"))
		check(j.exec("SELECT 1"))
		contains(t, j.exec(j.write), "read-only")
		equal(t, j.written(), 2)
	})
}

func TestStatementThatLeavesItsTransactionNamesTheRemedy(t *testing.T) {
	forPostgresDrivers(t, func(t *testing.T, j *job) {
		const setsLevel = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT"
		for _, statement := range []string{setsLevel, "DO 'BEGIN COMMIT; END'", "COMMIT; SELECT"} {
			contains(t, j.exec(statement), "lock.Login(url), or without the lock's protection")
			must(j.db.ExecContext(lockd.WithoutLocks(j.ctx), statement))
		}
		check(j.exec("BEGIN; " + j.write + "; COMMIT;"))
		equal(t, j.written(), 1)
		j.expectClean(t)
	})
}

func TestCopyOfPqIsFenced(t *testing.T) {
	j := newJob(t, "postgres")
	expect(t, transact(j.ctx, j.db, nil, func(tx *sql.Tx) error {
		stmt := must(tx.Prepare("COPY ledger (order_id, token) FROM STDIN"))
		must(stmt.Exec(j.order, 0))
		return failure(stmt.Exec())
	}))
	equal(t, j.written(), 1)
}

func TestDriversOwnConnectionIsFencedOrRefused(t *testing.T) {
	j := newJob(t, "pgx")
	conn := must(j.db.Conn(j.ctx))
	defer conn.Close()
	load := func(raw any) error {
		raw, err := lockd.DriverConn(j.ctx, raw)
		if err != nil {
			return err
		}
		return failure(raw.(*stdlib.Conn).Conn().CopyFrom(j.ctx, pgx.Identifier{"ledger"},
			[]string{"order_id", "token"}, pgx.CopyFromRows([][]any{{j.order, 0}})))
	}
	contains(t, conn.Raw(load), "call BeginTx")
	tx := must(conn.BeginTx(j.ctx, nil))
	check(conn.Raw(load))
	check(tx.Commit())
	equal(t, j.written(), 1)
}

func TestWorkStaysFencedAfterMariaDBEndsItsTransaction(t *testing.T) {
	j := newJob(t, "mysql")
	create := fmt.Sprintf("CREATE TABLE IF NOT EXISTS scratch.t%d (a int)", j.order)
	for _, end := range []func(executor){
		func(execute executor) { check(execute(create)) },
		func(execute executor) { equal(t, j.loseDeadlock(t, j.open(t, j.admin), execute), true) },
	} {
		expect(t, transact(j.ctx, j.db, nil, func(tx *sql.Tx) error {
			end(func(statement string) error { return failure(tx.Exec(statement)) })
			must(tx.Exec(j.write))
			return failure(tx.Exec(j.write))
		}))
	}
	equal(t, j.written(), 4)
	check(j.exec(create))
	for _, statement := range []string{"SET @unused = 1", "SELECT @@version", "SELECT 1"} {
		check(j.exec(statement))
		equal(t, lockd.RefusalOf(failure(j.db.ExecContext(unlocked, j.write))), lockd.ErrNoTicket)
	}
	j.expectClean(t)
}

func TestDriverWithFewOptionalInterfacesCanBeWrapped(t *testing.T) {
	j := newJob(t, "mysql")
	db := openConnector(t, lockd.NewConnector(plainConnector{j.connector(j.gateway)}))
	must(db.ExecContext(j.ctx, j.write))
	equal(t, must(number(db.QueryRowContext(unlocked, "SELECT 7"))), 7)
}

// A rewriting connection stands for a server that answers differently.
type rewriting struct {
	net.Conn
	from, to string
}

func (c rewriting) Write(data []byte) (int, error) {
	return c.Conn.Write(bytes.ReplaceAll(data, []byte(c.from), []byte(c.to)))
}

func (j *job) openThrough(t *testing.T, wrap func(net.Conn) net.Conn) *sql.DB {
	dial := func(ctx context.Context, kind, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, kind, address)
		return wrap(conn), err
	}
	if j.driver == "mysql" {
		config := must(mysql.ParseDSN(fmt.Sprintf(j.dsn, j.gateway)))
		config.DialFunc = dial
		return openConnector(t, lockd.NewConnector(must(mysql.NewConnector(config))))
	}
	config := must(pgx.ParseConfig(fmt.Sprintf(j.dsn, j.gateway)))
	config.DialFunc = dial
	return openConnector(t, lockd.NewConnector(stdlib.GetConnector(*config)))
}

func TestGatewayThatReportsNoScopeIsRefusedBeforeTheWrite(t *testing.T) {
	for _, library := range []string{"pgx", "mysql"} {
		j := newJob(t, library)
		j.db = j.openThrough(t, func(conn net.Conn) net.Conn { return rewriting{conn, "scope", "other"} })
		for range 2 {
			contains(t, j.exec(j.write), "too old")
		}
		equal(t, j.written(), 0)
		j.expectClean(t)
	}
}

// An unconfirming connector commits, and then reports a broken connection as lib/pq does.
type (
	unconfirming     struct{ driver.Connector }
	unconfirmingConn struct{ pgxConn }
	pgxConn          = *stdlib.Conn
)

func (c unconfirming) Connect(ctx context.Context) (driver.Conn, error) {
	return unconfirmingConn{must(c.Connector.Connect(ctx)).(pgxConn)}, nil
}

func (c unconfirmingConn) ExecContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Result, error) {
	result, err := c.pgxConn.ExecContext(ctx, text, values)
	if text == "COMMIT" {
		return nil, driver.ErrBadConn
	}
	return result, err
}

func TestAutocommitStatementIsNotRepeatedAfterAnUnconfirmedCommit(t *testing.T) {
	j := newJob(t, "pgx")
	j.db = openConnector(t, lockd.NewConnector(unconfirming{j.connector(j.gateway)}))
	equal(t, lockd.OutcomeOf(j.exec(j.write)), lockd.Unknown)
	equal(t, j.written(), 1)
}

func TestPoolReconnectsUnderALock(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		e := execution{interpreter: &interpreter{t: t, database: j.database, admin: j.open(t, j.admin)}}
		e.disconnect(txn{exec: j.exec, number: func(query string) (int64, error) {
			return number(j.db.QueryRowContext(j.ctx, query))
		}})
		expect(t, j.exec(j.write))
		j.expectClean(t)
	})
}

// writeInEachWay returns the start of the ticket, since loggers shorten long values.
func (j *job) writeInEachWay(db *sql.DB) string {
	write := func(tx *sql.Tx) error { return failure(tx.Exec(j.write)) }
	options := &sql.TxOptions{Isolation: sql.LevelSerializable}
	must(db.ExecContext(j.ctx, j.write))
	check(transact(j.ctx, db, options, write))
	return j.lock.Ticket()[:20]
}

func TestSpansHaveNoTicketOnEitherSideOfTheWrapper(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		spans, dsn := tracetest.NewInMemoryExporter(), fmt.Sprintf(j.dsn, j.gateway)
		option := otelsql.WithTracerProvider(trace.NewTracerProvider(trace.WithSyncer(spans)))
		for _, db := range []*sql.DB{
			otelsql.OpenDB(lockd.NewConnector(j.connector(j.gateway)), option),
			must(lockd.Open(must(otelsql.Register(j.library, option)), dsn)),
		} {
			defer db.Close()
			spans.Reset()
			ticket, recorded := j.writeInEachWay(db), ""
			for _, span := range spans.GetSpans() {
				for _, attribute := range span.Attributes {
					recorded += attribute.Value.AsString()
				}
			}
			equal(t, strings.Count(recorded, j.write), 2)
			equal(t, strings.Contains(recorded, ticket), false)
		}
	})
}

func TestTracerOfPgxSeesNoTicket(t *testing.T) {
	j, recorded := newJob(t, "pgx"), ""
	config := must(pgxpool.ParseConfig(fmt.Sprintf(j.dsn, j.gateway)))
	record := func(_ context.Context, _ tracelog.LogLevel, _ string, data map[string]any) {
		recorded += fmt.Sprint(data)
	}
	config.ConnConfig.Tracer = &tracelog.TraceLog{
		Logger: tracelog.LoggerFunc(record), LogLevel: tracelog.LogLevelInfo,
	}
	pool := must(pgxpool.NewWithConfig(t.Context(), config))
	t.Cleanup(pool.Close)
	check(lockd.FencedPgxTx(j.ctx, j.lock, pool, pgx.TxOptions{IsoLevel: pgx.Serializable},
		func(ctx context.Context, tx pgx.Tx) error { return failure(tx.Exec(ctx, j.write)) }))
	ticket := j.writeInEachWay(openConnector(t, lockd.NewConnector(stdlib.GetPoolConnector(pool))))
	equal(t, strings.Count(recorded, j.write), 3)
	equal(t, strings.Contains(recorded, ticket), false)
}

func TestDriverOfALentPoolKeepsTheLock(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		lent := openConnector(t, j.lock.LendTo(j.connector(j.gateway))).Driver()
		dsn := fmt.Sprintf(j.dsn, j.gateway)
		db := openConnector(t, must(lent.(driver.DriverContext).OpenConnector(dsn)))
		expect(t, failure(db.Exec(j.write)), nil)
		conn := must(lent.Open(dsn))
		defer conn.Close()
		expect(t, failure(conn.(driver.ExecerContext).ExecContext(t.Context(), j.write, nil)), nil)
	})
}

func TestCopyThatBeganWithoutTheLockIsRefusedUnderIt(t *testing.T) {
	j := newJob(t, "postgres")
	tx := must(j.db.Begin())
	defer tx.Rollback()
	must(tx.ExecContext(unlocked, "CREATE TEMPORARY TABLE copied (id int)"))
	stmt := must(tx.Prepare("COPY copied FROM STDIN"))
	defer stmt.Close()
	contains(t, failure(stmt.ExecContext(j.ctx, 1)), "already a query")
}

// A plainConnector hides the optional interfaces of a driver's connections, except for BeginTx.
type plainConnector struct{ driver.Connector }

func (c plainConnector) Connect(ctx context.Context) (driver.Conn, error) {
	type plain interface {
		driver.Conn
		driver.ExecerContext
	}
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return struct{ plain }{conn.(plain)}, nil
}
