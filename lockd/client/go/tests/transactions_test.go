// Transactions that the work or the server ends, and transactions that the caller begins.

package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jmoiron/sqlx"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"lockd.invalid/lockd"
)

func forEachServer(t *testing.T, test func(*testing.T, *database)) {
	t.Run("postgres", func(t *testing.T) { test(t, postgres()) })
	t.Run("mariadb", func(t *testing.T) { test(t, mariadb()) })
}

func lockOrder(t *testing.T, client *lockd.Client) (int, *lockd.Lock) {
	order, name := newOrder()
	return order, must(client.Lock(t.Context(), name))
}

func TestDeferredRollbackInTheWorkIsNoSuccess(t *testing.T) {
	forEachServer(t, func(t *testing.T, d *database) {
		order, lock := lockOrder(t, connect(t))
		err := lock.Fenced(t.Context(), d.openGateway(t), func(_ context.Context, tx *sql.Tx) error {
			defer tx.Rollback()
			return failure(tx.Exec(entry(order, lock.Token())))
		})
		expect(t, err, lockd.ErrRolledBack)
		contains(t, err, "defer tx.Rollback()")
		expectLedger(t, d, order)
	})
}

func TestOwnCommitFreesTheConnectionAndTheInnerLocks(t *testing.T) {
	forEachServer(t, func(t *testing.T, d *database) {
		client, db := connect(t), d.openGateway(t)
		db.SetMaxOpenConns(1)
		_, outer := lockOrder(t, client)
		order, inner := lockOrder(t, client)
		expect(t, outer.Fenced(t.Context(), db, func(ctx context.Context, tx *sql.Tx) error {
			defer tx.Rollback()
			check(inner.Fence(ctx, tx))
			must(tx.Exec(entry(order, inner.Token())))
			check(inner.Unlock(ctx))
			check(tx.Commit())
			check(db.PingContext(ctx))
			return failure(client.Lock(ctx, inner.Name()))
		}))
		expectLedger(t, d, order, inner)
	})
}

func TestErrorsAfterACommitHaveTheirOwnOutcomes(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		client := connect(t)
		order, lock := lockOrder(t, client)
		expect(t, p.fenced(t.Context(), lock, writing(order, lock)))
		err := p.fenced(t.Context(), lock, func(ctx context.Context, _ executor) error {
			lock.SimulateLoss()
			return lock.Err()
		})
		for _, err := range []error{err, p.fenced(t.Context(), lock, nil)} {
			expect(t, err, lockd.ErrLost)
			equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
		}
		for _, err := range []error{lock.Err(), context.Cause(lock.Context()), lock.Unlock(t.Context())} {
			expect(t, err, lockd.ErrLost)
			equal(t, lockd.OutcomeOf(err), lockd.Committed)
			contains(t, err, lock.Name())
			contains(t, err, "do not repeat")
		}
		unused := must(client.Lock(t.Context(), lock.Name()))
		unused.SimulateLoss()
		equal(t, lockd.OutcomeOf(unused.Unlock(t.Context())), lockd.Unknown)
	})
}

func TestStatementsOfThePoolAndOpenRowsWorkAsWithoutLockd(t *testing.T) {
	forEachServer(t, func(t *testing.T, d *database) {
		order, lock := lockOrder(t, connect(t))
		db := d.openGateway(t)
		db.SetMaxOpenConns(1)
		prepared := must(db.Prepare(entry(order, lock.Token())))
		for _, result := range []error{errWork, nil} {
			equal(t, result, lock.Fenced(t.Context(), db, func(ctx context.Context, tx *sql.Tx) error {
				must(tx.Stmt(prepared).Exec())
				must(tx.QueryContext(ctx, "SELECT id FROM counters")).Next()
				return result
			}))
		}
		equal(t, lockd.RefusalOf(failure(prepared.Exec())), lockd.ErrNoTicket)
		expectLedger(t, d, order, lock)
	})
}

// onOneConnection runs a test on a pool with one connection to MariaDB.
func onOneConnection(t *testing.T, test func(*testing.T, *database, *sql.DB)) {
	db := mariadb().openGateway(t)
	db.SetMaxOpenConns(1)
	test(t, mariadb(), db)
}

func TestDeadlockIsNoticedInEachFormOfStatement(t *testing.T) {
	d := mariadb()
	_, lock := lockOrder(t, connect(t))
	const locking = "SELECT id FROM counters WHERE id BETWEEN 99 AND 100 FOR UPDATE"
	read := func(rows *sql.Rows, err error) error {
		for err == nil && rows.Next() {
		}
		check(err) // the deadlock follows the first row
		return rows.Err()
	}
	db, other := d.openGateway(t), d.openGateway(t)
	pooled := must(other.Prepare(locking))
	for _, form := range []struct {
		db  *sql.DB
		run func(*sql.Tx) error
	}{
		{db, func(tx *sql.Tx) error { return read(tx.Query(locking)) }},
		{db, func(tx *sql.Tx) error { return must(tx.Query(locking)).Close() }},
		{db, func(tx *sql.Tx) error { return read(must(tx.Prepare(locking)).Query()) }},
		{db, func(tx *sql.Tx) error { return failure(must(tx.Prepare(locking)).Exec()) }},
		{other, func(tx *sql.Tx) error { return failure(tx.Stmt(pooled).Exec()) }},
	} {
		expect(t, lock.Fenced(t.Context(), form.db, func(_ context.Context, tx *sql.Tx) error {
			equal(t, true, d.loseDeadlock(t, d.open(t, d.admin), func(statement string) error {
				if strings.HasSuffix(statement, "= 100") {
					return form.run(tx)
				}
				return failure(tx.Exec(statement))
			}))
			return nil
		}), lockd.ErrRolledBack)
	}
}

func TestUnusualStatementInsideASavepointIsNoEndOfTheTransaction(t *testing.T) {
	order, lock := lockOrder(t, connect(t))
	db := mariadb().openGateway(t)
	expect(t, lock.Fenced(t.Context(), db, func(_ context.Context, tx *sql.Tx) error {
		must(tx.Exec(entry(order, lock.Token())))
		must(tx.Exec("SAVEPOINT own"))
		must(tx.Exec("BEGIN NOT ATOMIC DO 0; END"))
		contains(t, failure(tx.Exec("INSERT INTO counters VALUES (1, 0)")), "Duplicate")
		return failure(tx.Exec("ROLLBACK TO own"))
	}))
	expectLedger(t, mariadb(), order, lock)
}

func TestUnguardedWriteAfterACaughtDeadlockIsRolledBackToo(t *testing.T) {
	onOneConnection(t, writeAfterACaughtDeadlock)
}

func writeAfterACaughtDeadlock(t *testing.T, d *database, db *sql.DB) {
	order, lock := lockOrder(t, connect(t))
	admin := d.open(t, d.admin)
	insert := fmt.Sprintf("INSERT INTO plain_items VALUES (%d)", -order)
	err := lock.Fenced(t.Context(), db, func(_ context.Context, tx *sql.Tx) error {
		execute := func(statement string) error { return failure(tx.Exec(statement)) }
		equal(t, d.loseDeadlock(t, admin, execute), true)
		return execute(insert)
	})
	expect(t, err, lockd.ErrRolledBack)
	contains(t, err, "deadlock")

	// The key is free, and the pool's connection has autocommit again.
	must(db.Exec(insert))
	count := fmt.Sprint("SELECT count(*) FROM plain_items WHERE id = ", -order)
	equal(t, must(number(admin.QueryRow(count))), 1)
}

func TestImplicitCommitIsNotTakenForARollback(t *testing.T) {
	onOneConnection(t, commitImplicitly)
}

func commitImplicitly(t *testing.T, d *database, db *sql.DB) {
	order, lock := lockOrder(t, connect(t))
	write := entry(order, lock.Token())
	equal(t, lockd.RefusalOf(failure(db.Exec(write))), lockd.ErrNoTicket) // counts as a rollback
	fenced := func(statements ...string) error {
		return lock.Fenced(t.Context(), db, func(_ context.Context, tx *sql.Tx) error {
			for _, statement := range statements {
				if _, err := tx.Exec(statement); err != nil {
					return err
				}
			}
			return nil
		})
	}
	table := fmt.Sprint("scratch.t", order)
	expect(t, fenced(write, "CREATE TABLE "+table+" (a int)", "INSERT INTO "+table+" VALUES (1)"))
	expect(t, fenced("ALTER TABLE "+table+" ADD b int"))
	equal(t, must(number(d.open(t, d.admin).QueryRow("SELECT count(*) FROM "+table))), 1)

	err := fenced(write, "TRUNCATE "+table, "SELECT nothing")
	contains(t, err, "nothing")
	equal(t, lockd.OutcomeOf(err), lockd.Committed)
	err = fenced(write, "DROP TABLE "+table, write)
	equal(t, lockd.RefusalOf(err), lockd.ErrNoTicket)
	equal(t, lockd.OutcomeOf(err) != lockd.RolledBack, true)
	expectLedger(t, d, order, lock, lock, lock)
}

func TestCommitStatementIsNotTakenForARollback(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		disconnect := "SELECT pg_terminate_backend(pg_backend_pid())"
		if p.driver == "mysql" {
			disconnect = "KILL connection_id()"
		}
		for _, last := range []string{"SELECT nothing", disconnect} {
			order, lock := lockOrder(t, connect(t))
			err := p.fenced(t.Context(), lock, func(_ context.Context, execute executor) error {
				check(errors.Join(execute(entry(order, lock.Token())), execute("COMMIT")))
				return execute(last)
			})
			equal(t, err != nil && lockd.OutcomeOf(err) != lockd.RolledBack, true)
			expectLedger(t, p.database, order, lock)
		}
	})
}

func TestCommitStatementIsNoticedAfterAnotherBegin(t *testing.T) {
	forEachLibrary(t, func(t *testing.T, p pool) {
		client := connect(t)
		for _, last := range []string{"SELECT 1", "SELECT nothing"} {
			order, lock := lockOrder(t, client)
			err := p.fenced(t.Context(), lock, func(_ context.Context, execute executor) error {
				check(errors.Join(execute(entry(order, lock.Token())), execute("COMMIT"), execute("BEGIN")))
				return errors.Join(execute(last), errWork)
			})
			expect(t, err, errWork)
			if lockd.OutcomeOf(err) == lockd.RolledBack {
				t.Errorf("after %q, committed work is reported as rolled back", last)
			}
			expectLedger(t, p.database, order, lock)
		}
	})
}

func TestIgnoredErrorGivesTheCommitErrorOfPgx(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	p := openPgx(t, fmt.Sprintf(postgres().dsn, postgres().gateway))
	err := p.fenced(t.Context(), lock, func(_ context.Context, execute executor) error {
		execute("SELECT nothing")
		return nil
	})
	expect(t, err, lockd.ErrRolledBack, pgx.ErrTxCommitRollback)
}

func TestIsolationLevelInSQLTextIsRefusedWithTheRemedy(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	db := postgres().openGateway(t)
	err := lock.Fenced(t.Context(), db, func(_ context.Context, tx *sql.Tx) error {
		return failure(tx.Exec("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
	})
	contains(t, err, "options of FencedTx")
	equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
}

func TestOwnCommitInPgxWithASnapshotHasAnUnknownOutcome(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	conn := must(pgx.Connect(t.Context(), fmt.Sprintf(postgres().dsn, postgres().gateway)))
	defer conn.Close(t.Context())
	commit := func(ctx context.Context, tx pgx.Tx) error { return tx.Commit(ctx) }
	expect(t, lockd.FencedPgx(t.Context(), lock, conn, commit))
	err := lockd.FencedPgxTx(t.Context(), lock, conn, pgx.TxOptions{IsoLevel: pgx.Serializable}, commit)
	expect(t, err, lockd.ErrCommitUnknown)
	contains(t, err, "must not call Commit or Rollback")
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

func TestDriverWithFewOptionalInterfacesIsFenced(t *testing.T) {
	d := mariadb()
	order, lock := lockOrder(t, connect(t))
	config := must(mysql.ParseDSN(fmt.Sprintf(d.dsn, d.gateway)))
	db := sql.OpenDB(plainConnector{must(mysql.NewConnector(config))})
	defer db.Close()
	expect(t, lock.Fenced(t.Context(), db, func(ctx context.Context, tx *sql.Tx) error {
		expect(t, lock.Fence(ctx, tx))
		return failure(tx.Exec(entry(order, lock.Token())))
	}))
	expect(t, lock.Fenced(t.Context(), db, func(_ context.Context, tx *sql.Tx) error {
		return tx.Rollback()
	}), lockd.ErrRolledBack)
	expectLedger(t, d, order, lock)
}

// A callersTransaction runs work in a serializable transaction that a library begins and commits.
type callersTransaction func(work func(lockd.SQLTx, executor) error) error

func forEachCaller(t *testing.T, test func(*testing.T, *database, callersTransaction)) {
	options := &sql.TxOptions{Isolation: sql.LevelSerializable}
	forEachServer(t, func(t *testing.T, d *database) {
		t.Run("sqlx", func(t *testing.T) {
			db := sqlx.NewDb(d.openGateway(t), d.driver)
			test(t, d, func(work func(lockd.SQLTx, executor) error) error {
				tx := db.MustBeginTx(t.Context(), options)
				defer tx.Rollback()
				if err := work(tx, func(text string) error { return failure(tx.Exec(text)) }); err != nil {
					return err
				}
				return tx.Commit()
			})
		})
		t.Run("gorm", func(t *testing.T) {
			db := d.openGateway(t)
			orm := openGorm(db)
			if d.driver == "mysql" { // with prepared statements, GORM wraps the *sql.Tx
				config := &gorm.Config{Logger: logger.Discard, PrepareStmt: true}
				orm = must(gorm.Open(gormmysql.New(gormmysql.Config{Conn: db}), config))
			}
			test(t, d, func(work func(lockd.SQLTx, executor) error) error {
				return orm.Transaction(func(tx *gorm.DB) error {
					return work(tx.Statement.ConnPool, func(text string) error { return tx.Exec(text).Error })
				}, options)
			})
		})
	})
}

func TestCallersTransactionKeepsItsLocksUntilItEnds(t *testing.T) {
	forEachCaller(t, func(t *testing.T, d *database, transaction callersTransaction) {
		client, ctx := connect(t), t.Context()
		for _, result := range []error{nil, errWork} {
			first, a := lockOrder(t, client)
			second, b := lockOrder(t, client)
			var used lockd.SQLTx
			equal(t, result, transaction(func(tx lockd.SQLTx, execute executor) error {
				used = tx
				brief, cancel := context.WithCancel(ctx)
				check(errors.Join(a.Fence(brief, tx), b.Fence(brief, tx)))
				cancel()
				check(errors.Join(execute(entry(first, a.Token())), execute(entry(second, b.Token()))))
				check(a.Unlock(ctx))
				expect(t, failure(client.TryLock(ctx, a.Name())), lockd.ErrLocked)
				return result
			}))
			must(client.Lock(ctx, a.Name()))
			expect(t, b.Fence(ctx, used), lockd.ErrInvalid)
			equal(t, len(d.ledger(second)) == 1, result == nil)
		}
	})
}

func TestCallersTransactionDoesNotCommitAfterALoss(t *testing.T) {
	forEachCaller(t, func(t *testing.T, d *database, transaction callersTransaction) {
		order, lock := lockOrder(t, connect(t))
		err := transaction(func(tx lockd.SQLTx, execute executor) error {
			check(lock.Fence(t.Context(), tx))
			check(execute(entry(order, lock.Token())))
			lock.SimulateLoss()
			return nil
		})
		expect(t, err, lockd.ErrLost)
		equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
		expectLedger(t, d, order)
	})
}

func TestCallersCommitFailsAfterACaughtDeadlock(t *testing.T) {
	forEachCaller(t, func(t *testing.T, d *database, transaction callersTransaction) {
		order, lock := lockOrder(t, connect(t))
		err := transaction(func(tx lockd.SQLTx, execute executor) error {
			check(lock.Fence(t.Context(), tx))
			check(execute(entry(order, lock.Token())))
			equal(t, d.loseDeadlock(t, d.open(t, d.admin), execute), true)
			return nil
		})
		equal(t, lockd.OutcomeOf(err) != lockd.Committed, true)
		expectLedger(t, d, order)
	})
}

func TestOnlyTransactionsWhoseEndIsKnownCanBeFenced(t *testing.T) {
	_, lock := lockOrder(t, connect(t))
	d, ctx := postgres(), t.Context()
	db := d.openGateway(t)
	for _, other := range []lockd.SQLTx{db, sqlx.NewDb(db, "pgx"), openGorm(db).Statement.ConnPool, nil} {
		contains(t, lock.Fence(ctx, other), "needs a transaction")
	}
	pool := must(pgxpool.New(ctx, fmt.Sprintf(d.dsn, d.gateway)))
	defer pool.Close()
	tx := must(pool.Begin(ctx))
	defer tx.Rollback(ctx)
	contains(t, lockd.FencePgx(ctx, lock, tx), "begin the transaction with FencedPgx")
}

func TestEndOfTheContextStopsWorkThatIgnoresItInPq(t *testing.T) {
	d := postgres()
	db := must(sql.Open("postgres", fmt.Sprintf(d.dsn, d.gateway)))
	defer db.Close()
	order, lock := lockOrder(t, connect(t))
	sleep := func(tx *sql.Tx) error { return failure(tx.Exec("SELECT pg_sleep(3600)")) }
	for _, last := range []func(*sql.Tx) error{(*sql.Tx).Commit, sleep} {
		ctx, cancel := context.WithCancel(t.Context())
		err := lock.Fenced(ctx, db, func(_ context.Context, tx *sql.Tx) error {
			must(tx.Exec(entry(order, lock.Token())))
			cancel()
			return last(tx)
		})
		cancel()
		equal(t, err != nil, true)
		expectLedger(t, d, order)
	}
}
