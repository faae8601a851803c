// A wrapped pool keeps the conversions of a driver that scans columns itself.

package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"testing"
	"time"

	"github.com/XSAM/otelsql"
	"github.com/jackc/pgx/v5/pgtype"

	"lockd.invalid/lockd"
)

// scanned returns the error of Scan, and the value that it has stored in a new variable.
func scanned(row *sql.Row, target reflect.Type) []any {
	destination := reflect.New(target)
	return []any{fmt.Sprint(row.Scan(destination.Interface())), destination.Elem().Interface()}
}

func TestPgxScansTheSameDestinationsUnderALock(t *testing.T) {
	j := newJob(t, "pgx")
	direct := openConnector(t, j.connector(j.port))
	traced := otelsql.OpenDB(lockd.NewConnector(j.connector(j.gateway)))
	defer traced.Close()
	aboveTracer := must(lockd.Open(must(otelsql.Register("pgx")), fmt.Sprintf(j.dsn, j.gateway)))
	defer aboveTracer.Close()
	for value, target := range map[string]reflect.Type{
		`ARRAY[1, 2]`:                 reflect.TypeFor[[]int64](),
		`ARRAY['a,b', NULL, '']`:      reflect.TypeFor[[]*string](),
		`ARRAY[3]`:                    reflect.TypeFor[*[]int32](),
		`'{}'::int[]`:                 reflect.TypeFor[[]int64](),
		`NULL::int[]`:                 reflect.TypeFor[[]int64](),
		`int4range(1, 5)`:             reflect.TypeFor[pgtype.Range[int32]](),
		`'{"a": 1}'::jsonb`:           reflect.TypeFor[map[string]int](),
		`'{"A": "b"}'::json`:          reflect.TypeFor[struct{ A string }](),
		`'10.0.0.0/8'::cidr`:          reflect.TypeFor[netip.Prefix](),
		`md5('')::uuid`:               reflect.TypeFor[[16]byte](),
		`'\x00ff'::bytea`:             reflect.TypeFor[[]byte](),
		`'2020-01-02'::date`:          reflect.TypeFor[time.Time](),
		`7`:                           reflect.TypeFor[sql.NullInt64](),
		`ARRAY[4]`:                    reflect.TypeFor[string](),
		`NULL::int`:                   reflect.TypeFor[int](),
		`ARRAY['not a number']::text`: reflect.TypeFor[[]int64](),
	} {
		query := "SELECT " + value
		want := scanned(direct.QueryRow(query), target)
		for _, db := range []*sql.DB{j.db, traced, aboveTracer} {
			alone := scanned(db.QueryRowContext(j.ctx, query), target)
			tx := must(db.BeginTx(j.ctx, nil))
			inTransaction := scanned(tx.QueryRow(query), target)
			check(tx.Commit())
			if !reflect.DeepEqual(alone, want) || !reflect.DeepEqual(inTransaction, want) {
				t.Errorf("%s: got %v, and %v in a transaction, want %v", query, alone, inTransaction, want)
			}
		}
	}
	j.expectClean(t)
}

func TestArraysAreScannedBeforeAndAfterTheEndOfTheReadAhead(t *testing.T) {
	const count = 300 // of 20 kB each
	j := newJob(t, "pgx")
	query := "SELECT ARRAY[i], repeat('a', 20000) FROM generate_series(1, $1::int) i"
	rows, seen := must(j.db.QueryContext(j.ctx, query, count)), 0
	defer rows.Close()
	for rows.Next() {
		var numbers []int
		check(rows.Scan(&numbers, new(sql.RawBytes)))
		seen++
		equal(t, numbers[0], seen)
	}
	check(rows.Err())
	equal(t, seen, count)
	j.expectClean(t)
}

// A scanningOnly connector has rows whose Next fails, which database/sql permits.
type (
	scanningOnly     struct{ driver.Connector }
	scanningOnlyConn struct{ queryingConn }
	scanningOnlyRows struct{ driver.RowsColumnScanner }

	queryingConn interface {
		driver.Conn
		driver.ExecerContext
		driver.QueryerContext
	}
)

func (c scanningOnly) Connect(ctx context.Context) (driver.Conn, error) {
	return scanningOnlyConn{must(c.Connector.Connect(ctx)).(queryingConn)}, nil
}

func (c scanningOnlyConn) QueryContext(
	ctx context.Context, text string, values []driver.NamedValue,
) (driver.Rows, error) {
	rows, err := c.queryingConn.QueryContext(ctx, text, values)
	if err != nil {
		return nil, err
	}
	return scanningOnlyRows{rows.(driver.RowsColumnScanner)}, nil
}

func (scanningOnlyRows) Next([]driver.Value) error { return errors.ErrUnsupported }

func TestDriverWithoutNextCanBeWrapped(t *testing.T) {
	j := newJob(t, "mysql")
	j.db = openConnector(t, lockd.NewConnector(scanningOnly{j.connector(j.gateway)}))
	equal(t, must(number(j.db.QueryRowContext(j.ctx, "SELECT 7"))), 7)
	expect(t, transact(j.ctx, j.db, nil, func(tx *sql.Tx) error {
		return failure(number(tx.QueryRow(j.write + " RETURNING position")))
	}))
	equal(t, j.written(), 1)
}
