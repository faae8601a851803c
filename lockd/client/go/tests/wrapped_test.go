// The promises of a wrapped pool that the shared programs do not reach. The tests write the ledger,
// whose guard rule refuses each statement that lacks its ticket.

package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"

	"lockd.invalid/lockd"
)

// A job holds the lock of an order, and has a wrapped pool with one connection.
type job struct {
	*database
	library string
	db      *sql.DB
	client  *lockd.Client
	order   int
	lock    *lockd.Lock
	ctx     context.Context // has the lock
	write   string          // needs the lock
}

func newJob(t *testing.T, library string) *job {
	j := &job{database: postgres(), library: library, client: connect(t)}
	if library == "mysql" {
		j.database = mariadb()
	}
	j.order, j.lock = lockOrder(t, j.client)
	j.db, j.ctx, j.write = j.openAt(t, j.gateway), j.lock.Lend(t.Context()), entry(j.order, 0)
	return j
}

func forEachDriver(t *testing.T, test func(*testing.T, *job)) {
	forPostgresDrivers(t, test)
	t.Run("mysql", func(t *testing.T) { test(t, newJob(t, "mysql")) })
}

func forPostgresDrivers(t *testing.T, test func(*testing.T, *job)) {
	t.Run("pgx", func(t *testing.T) { test(t, newJob(t, "pgx")) })
	t.Run("pq", func(t *testing.T) { test(t, newJob(t, "postgres")) })
}

func (j *job) connector(port string) driver.Connector {
	switch dsn := fmt.Sprintf(j.dsn, port); j.library {
	case "pgx":
		return stdlib.GetConnector(*must(pgx.ParseConfig(dsn)))
	case "postgres":
		return must(pq.NewConnector(dsn))
	default:
		return must(mysql.NewConnector(must(mysql.ParseDSN(dsn))))
	}
}

func (j *job) openAt(t *testing.T, port string) *sql.DB {
	return openConnector(t, lockd.NewConnector(j.connector(port)))
}

func openConnector(t *testing.T, connector driver.Connector) *sql.DB {
	db := sql.OpenDB(connector)
	db.SetMaxOpenConns(1)
	t.Cleanup(func() { db.Close() })
	return db
}

func (j *job) exec(statement string) error { return failure(j.db.ExecContext(j.ctx, statement)) }

func (j *job) written() int { return len(j.ledger(j.order)) }

// expectClean checks that the pool's connection has neither a ticket nor a hold on the lock.
func (j *job) expectClean(t *testing.T) {
	t.Helper()
	equal(t, lockd.RefusalOf(failure(j.db.ExecContext(unlocked, j.write))), lockd.ErrNoTicket)
	check(j.lock.Unlock(t.Context()))
	expect(t, j.lock.Err(), lockd.ErrUnlocked)
}

func TestWorkThatOutlivesItsLockIsRefusedWithTheRemedy(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		prepared := must(j.db.Prepare("SELECT 1"))
		check(j.exec(j.write))
		j.expectClean(t)
		for _, err := range []error{
			j.exec("SELECT 1"), failure(j.db.QueryContext(j.ctx, "SELECT 1")),
			failure(j.db.BeginTx(j.ctx, nil)), failure(prepared.ExecContext(j.ctx)),
			failure(prepared.QueryContext(context.WithoutCancel(j.lock.Context()))),
		} {
			expect(t, err, lockd.ErrUnlocked)
			contains(t, err, "lockd.WithoutLocks")
			equal(t, lockd.OutcomeOf(err), lockd.Committed)
		}
		expect(t, errors.Join(j.db.PingContext(j.ctx), j.exec("ROLLBACK")))
		expect(t, failure(prepared.ExecContext(lockd.WithoutLocks(j.lock.Context()))))
	})
}

func TestWithLockReportsTheOutcomeOfAllItsWork(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		check(j.lock.Unlock(t.Context()))
		for want, statements := range map[lockd.Outcome][]string{
			lockd.RolledBack: nil, lockd.Unknown: {"SELECT 1"}, lockd.Committed: {"SELECT 1", j.write},
		} {
			name := j.lock.Name()
			err := j.client.WithLock(t.Context(), name, func(ctx context.Context, _ *lockd.Lock) error {
				for _, statement := range statements {
					must(j.db.ExecContext(ctx, statement))
				}
				return transact(ctx, j.db, nil, func(tx *sql.Tx) error {
					must(tx.Exec(j.write))
					return errWork
				})
			}, lockd.NoWait())
			expect(t, err, errWork)
			equal(t, lockd.OutcomeOf(err), want)
		}
		equal(t, j.written(), 1)
	})
}

func TestFencedPgxLendsItsLockToAWrappedPoolAndReportsThatCommit(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		err := pgxPool(t).fenced(t.Context(), j.lock, func(ctx context.Context, _ executor) error {
			must(j.db.ExecContext(ctx, j.write))
			return errWork
		})
		expect(t, err, errWork)
		equal(t, lockd.OutcomeOf(err), lockd.Unknown)
		equal(t, j.written(), 1)
	})
}

func TestSharedLockPresentsNoTicket(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		shared := must(j.client.Lock(t.Context(), t.Name(), lockd.Shared()))
		must(j.db.ExecContext(shared.Context(), "SELECT 1"))
		must(j.db.ExecContext(shared.Lend(j.ctx), j.write))
		equal(t, shared.FencedTransactions(), 0)
	})
}

func TestJoinedLockStaysUntilTheTransactionEndsAndCanBeTakenAgain(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		ctx, name := t.Context(), j.lock.Name()
		order, owned := newOrder()
		expect(t, transact(ctx, j.db, readCommitted, func(tx *sql.Tx) error {
			must(tx.ExecContext(unlocked, "SELECT count(*) FROM ledger"))
			must(tx.ExecContext(j.ctx, j.write))
			check(j.lock.Unlock(ctx))
			expect(t, failure(j.client.TryLock(ctx, name)), lockd.ErrLocked)
			again := must(j.client.TryLock(j.ctx, name))
			expect(t, failure(j.client.TryLock(j.ctx, name)), lockd.ErrLocked)
			check(again.Unlock(ctx))
			for range 2 {
				check(j.client.WithLock(ctx, owned, func(ctx context.Context, _ *lockd.Lock) error {
					return failure(tx.ExecContext(ctx, entry(order, 0)))
				}, lockd.Owner("request")))
			}
			expect(t, failure(j.client.TryLock(ctx, owned, lockd.Owner("other"))), lockd.ErrLocked)
			return failure(tx.Exec(j.write))
		}))
		equal(t, j.written(), 2)
		must(j.client.LockAll(ctx, []string{name, owned}, lockd.NoWait()))
	})
}

func TestLockCannotJoinATransactionWithAnOldSnapshot(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		options := &sql.TxOptions{Isolation: sql.LevelRepeatableRead}
		err := transact(t.Context(), j.db, options, func(tx *sql.Tx) error {
			must(tx.ExecContext(unlocked, "SELECT count(*) FROM ledger"))
			return failure(tx.ExecContext(j.ctx, j.write))
		})
		expect(t, err, lockd.ErrMisplacedTicket)
		contains(t, err, fmt.Sprintf("lock %q cannot join", j.lock.Name()))
		contains(t, err, "first read, or use READ COMMITTED")
		expect(t, transact(t.Context(), j.db, options, func(tx *sql.Tx) error {
			return errors.Join(failure(tx.ExecContext(j.ctx, "SELECT 1")), failure(tx.Exec(j.write)))
		}))
		j.expectClean(t)
	})
}

func TestTransactionWithASnapshotSurvivesErrorsAndSavepoints(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		options := &sql.TxOptions{Isolation: sql.LevelSerializable}
		expect(t, transact(j.ctx, j.db, options, func(tx *sql.Tx) error {
			must(must(tx.Prepare(j.write)).Exec())
			must(tx.Exec("SAVEPOINT own"))
			contains(t, failure(tx.Exec("INSERT INTO counters VALUES (1, 0)")), "uplicate")
			must(tx.Exec("ROLLBACK TO own"))
			return failure(tx.Exec(j.write))
		}))
		equal(t, j.written(), 2)
		equal(t, j.lock.FencedTransactions(), 1)
	})
}

func TestTicketsFollowEachEndOfATransactionInSQLText(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		conn := must(j.db.Conn(t.Context()))
		must(conn.ExecContext(unlocked, "BEGIN"))
		must(conn.ExecContext(unlocked, "SAVEPOINT own"))
		for _, end := range []string{"ROLLBACK TO own", "COMMIT AND CHAIN", "ROLLBACK", "SELECT 1"} {
			must(conn.ExecContext(j.ctx, j.write))
			must(conn.ExecContext(j.ctx, end))
		}
		check(conn.Close())
		equal(t, j.written(), 2)
		j.expectClean(t)
	})
}

func TestHolderWithoutAGatewayIsRefusedBeforeItWrites(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		db, insert := j.openAt(t, j.port), j.plainInsert()
		expect(t, failure(db.ExecContext(j.ctx, insert)), lockd.ErrNoGateway)
		contains(t, failure(db.QueryContext(j.ctx, "SELECT 1")), "read from the primary")
		expect(t, transact(j.ctx, db, nil, func(tx *sql.Tx) error {
			tx.Exec(insert)
			return failure(tx.Exec(insert))
		}), lockd.ErrNoGateway)
		must(db.ExecContext(unlocked, insert))
		equal(t, j.lock.FencedTransactions(), 0)
	})
}

func TestSimulatedLossRefusesWorkWithoutAGateway(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		db := openConnector(t, lockd.NewTestConnector(j.connector(j.port)))
		insert := j.plainInsert()
		expect(t, transact(j.ctx, db, nil, func(tx *sql.Tx) error {
			must(tx.Exec(insert))
			j.lock.SimulateLoss()
			return nil
		}), lockd.ErrLost)
		expect(t, failure(db.ExecContext(j.ctx, insert)), lockd.ErrLost)
		must(db.ExecContext(unlocked, insert))
		equal(t, j.lock.FencedTransactions(), 1)
	})
}

func TestPoolWithALentLockFencesCodeWithoutContexts(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		db := openConnector(t, j.lock.LendTo(j.connector(j.gateway)))
		must(db.Exec(j.write))
		must(db.ExecContext(unlocked, j.write)) // as in a handler of a service
		tx := must(db.Begin())
		must(tx.Exec(j.write))
		check(tx.Commit())
		check(j.lock.Unlock(t.Context()))
		expect(t, failure(db.Exec("SELECT 1")), lockd.ErrUnlocked)
		expect(t, failure(db.ExecContext(unlocked, "SELECT 1")), lockd.ErrUnlocked)
		must(db.ExecContext(lockd.WithoutLocks(j.ctx), "SELECT 1"))
		equal(t, j.written(), 3)
	})
}

func TestGormModelsAreFencedByTheirContext(t *testing.T) {
	type Order struct {
		ID      int
		Shipped bool
	}
	j := newJob(t, "pgx")
	orm, order := openGorm(j.db), Order{ID: j.order}
	expect(t, orm.WithContext(j.ctx).Create(&order).Error)
	expect(t, orm.WithContext(j.ctx).Model(&order).Update("shipped", true).Error)
	contains(t, orm.WithContext(unlocked).Model(&order).Update("shipped", false).Error, "FN002")
	expectNoLock(t, orm.Model(&order).Update("shipped", false).Error)
}
