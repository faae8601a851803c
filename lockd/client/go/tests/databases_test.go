// Databases behind gateways, and one interface to the libraries that reach them.

package tests

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"lockd.invalid/lockd"
)

// A database has a table ledger, whose rows are guarded by the locks orders/{order_id}, and a table
// items, guarded by items/%. Its tables plain_ledger, plain_items and counters have no guard. The
// user importer logs in only with a lock.
type database struct {
	port, gateway string
	driver        string // of database/sql
	dsn           string // has a %s for the port
	admin         string // a DSN of the administrator, which leads to the server itself
}

const guards = `
fenced_users = ["importer"]
[[guard]]
table = "%[1]sorders"
lock = "orders/%%"
[[guard]]
table = "%[1]sledger"
lock = "orders/{order_id}"
[[guard]]
table = "%[1]sitems"
lock = "items/%%"
`

var postgres = sync.OnceValue(func() *database {
	home, port := serverDirectory(), freePort()
	// Debian keeps the PostgreSQL server's programs out of the PATH.
	versions := must(filepath.Glob("/usr/lib/postgresql/*/bin/"))
	bin := ""
	if len(versions) > 0 {
		bin = versions[len(versions)-1] + "/"
	}
	run(server(home, bin+"initdb", "-D", "data", "--auth=trust", "-U", "postgres", "--no-sync"))
	serve := server(home, bin+"postgres", "-D", "data", "-p", port, "-k", home, "-F")
	start(serve, syscall.SIGINT).await("ready to accept")
	admin := "postgres://postgres@127.0.0.1:" + port + "/postgres"
	run(command(bin+"psql", admin, "-c", `
		create role app login;
		create role importer login in role app;
		create table orders (id bigint primary key, shipped boolean);
		insert into orders values (42, false);
		create table ledger (position int generated always as identity, order_id int, token bigint);
		create table plain_ledger (like ledger including all);
		create table items (id bigint primary key);
		create table plain_items (id bigint primary key);
		create table counters (id int primary key, n int);
		insert into counters select generate_series(1, 300), 0;
		alter role app set deadlock_timeout = '20ms';
		grant select, insert, update on orders, ledger, plain_ledger, items, plain_items, counters
			to app`))
	upstream := "[postgres]\nurl = 'postgres://gateway:secret@127.0.0.1:" + port + "/postgres'"
	return &database{
		port, startGateway(upstream+fmt.Sprintf(guards, "public."), admin), "pgx",
		"postgres://app@127.0.0.1:%s/postgres?sslmode=disable", admin,
	}
})

var mariadb = sync.OnceValue(func() *database {
	home, port := serverDirectory(), freePort()
	data, socket := "--datadir="+home+"/data", "--socket="+home+"/socket"
	run(server(home, "mariadb-install-db", "--no-defaults", data, "--tmpdir="+home,
		"--auth-root-authentication-method=normal", "--skip-test-db"))
	serve := server(home, "/usr/sbin/mariadbd", "--no-defaults", data, "--tmpdir="+home, socket,
		"--bind-address=127.0.0.1", "--port="+port, "--innodb-flush-log-at-trx-commit=0")
	start(serve, syscall.SIGKILL).await("ready for connections")
	run(command("mariadb", "--no-defaults", socket, "--user=root", "--execute", `
		create database shop;
		create table shop.orders (id bigint primary key, shipped boolean);
		create table shop.ledger (position serial primary key, order_id int, token bigint);
		create table shop.plain_ledger like shop.ledger;
		create table shop.items (id bigint primary key);
		create table shop.plain_items (id bigint primary key);
		create table shop.counters (id int primary key, n int);
		insert into shop.counters select seq, 0 from shop.seq_1_to_300;
		create database scratch;
		create user app@'%';
		grant create, create temporary tables, alter, drop, insert, select on scratch.* to app@'%';
		create user importer@'%';
		grant select, insert, update on shop.* to app@'%', importer@'%'`))
	upstream := "[mysql]\nurl = 'mysql://gateway:secret@127.0.0.1:" + port + "/shop'"
	admin := "mysql://root@127.0.0.1:" + port
	return &database{
		port, startGateway(upstream+fmt.Sprintf(guards, ""), admin), "mysql",
		"app@tcp(127.0.0.1:%s)/shop", "root@tcp(127.0.0.1:" + port + ")/shop",
	}
})

// nobody is the user of the databases if the tests run as root, which databases refuse.
const nobody = 65534

func serverDirectory() string {
	path := directory()
	if os.Getuid() == 0 {
		check(os.Chown(path, nobody, nobody))
	}
	return path
}

func server(home, program string, arguments ...string) *exec.Cmd {
	cmd := command(program, arguments...)
	if cmd.Dir = home; os.Getuid() == 0 {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: nobody, Gid: nobody}
	}
	return cmd
}

func startGateway(upstream, admin string) (port string) {
	file := directory() + "/gateway.toml"
	text := fmt.Sprintf("listen = '127.0.0.1:0'\n%s\n[cell]\nclient_config = %q\n",
		upstream, sharedCell().config("gateway"))
	check(os.WriteFile(file, []byte(text), 0o600))
	run(command("gateway", "install", "--backups-prepared", "--users-unsaved",
		"--config", file, "--admin", admin))
	serve := start(command("gateway", "serve", "--config", file), syscall.SIGKILL)
	return serve.await(`listening on 127\.0\.0\.1:(\d+)\s`)
}

// open returns a pool of database/sql, which is closed after the test.
func (d *database) open(t *testing.T, dsn string) *sql.DB {
	db := must(sql.Open(d.driver, dsn))
	t.Cleanup(func() { db.Close() })
	return db
}

func (d *database) placeholder() string {
	if d.driver == "mysql" {
		return "?"
	}
	return "$1"
}

// ledger returns the committed tokens of an order, in the order of their writes.
func (d *database) ledger(order int) []uint64 { return d.tokensIn("ledger", order) }

func (d *database) tokensIn(table string, order int) (tokens []uint64) {
	db := must(sql.Open(d.driver, fmt.Sprintf(d.dsn, d.port)))
	defer db.Close()
	rows := must(db.Query(fmt.Sprint("SELECT token FROM ", table, " WHERE order_id = ", order,
		" ORDER BY position")))
	for rows.Next() {
		var token uint64
		check(rows.Scan(&token))
		tokens = append(tokens, token)
	}
	check(rows.Err())
	return tokens
}

var lastOrder atomic.Int32

// newOrder returns an order that no other test uses, and the name of its lock.
func newOrder() (int, string) {
	order := 100 + int(lastOrder.Add(1))
	return order, lockOf(order)
}

func lockOrder(t *testing.T, client *lockd.Client) (int, *lockd.Lock) {
	order, name := newOrder()
	return order, must(client.Lock(t.Context(), name))
}

func lockOf(order int) string { return fmt.Sprint("orders/", order) }

func entry(order int, token uint64) string { return entryIn("ledger", order, token) }

func entryIn(table string, order int, token uint64) string {
	return fmt.Sprintf("INSERT INTO %s (order_id, token) VALUES (%d, %d)", table, order, token)
}

// An executor runs a statement, in a transaction or on any connection of a pool.
type executor func(statement string) error

type work func(context.Context, executor) error

// A pool wraps one database library's connection pool, which has two connections.
type pool struct {
	*database
	library string
	execute executor
	fenced  func(context.Context, *lockd.Lock, work) error
	// serializable runs a fenced transaction with options.
	serializable func(context.Context, *lockd.Lock, work) error
}

type library struct {
	name     string
	database func() *database
	open     func(t *testing.T, dsn string) pool
}

var (
	nativePgx = library{"pgxpool", postgres, openPgx}
	libraries = []library{
		nativePgx,
		{"wrapped pgx", postgres, openSQL("pgx")},
		{"wrapped pq", postgres, openSQL("postgres")},
		{"wrapped mysql", mariadb, openSQL("mysql")},
	}
)

// wrapped registers lockd's wrapper around a driver, and returns the new name.
func wrapped(driver string) string {
	name := "wrapped " + driver
	if !slices.Contains(sql.Drivers(), name) {
		db := must(sql.Open(driver, ""))
		defer db.Close()
		sql.Register(name, lockd.NewDriver(db.Driver()))
	}
	return name
}

func (l library) openAt(t *testing.T, port string) pool {
	p := l.open(t, fmt.Sprintf(l.database().dsn, port))
	p.database, p.library = l.database(), l.name
	return p
}

// forEachLibrary runs a test with a pool that leads to a gateway.
func forEachLibrary(t *testing.T, test func(*testing.T, pool)) {
	for _, l := range libraries {
		t.Run(l.name, func(t *testing.T) { test(t, l.openAt(t, l.database().gateway)) })
	}
}

func forEachServer(t *testing.T, test func(*testing.T, *database)) {
	t.Run("postgres", func(t *testing.T) { test(t, postgres()) })
	t.Run("mariadb", func(t *testing.T) { test(t, mariadb()) })
}

// pgxPool returns a pool of native pgx that leads to a gateway.
func pgxPool(t *testing.T) pool { return nativePgx.openAt(t, postgres().gateway) }

func openPgx(t *testing.T, dsn string) pool {
	db := must(pgxpool.New(t.Context(), dsn+"&pool_max_conns=2"))
	t.Cleanup(db.Close)
	adapt := func(w work) func(context.Context, pgx.Tx) error {
		return func(ctx context.Context, tx pgx.Tx) error {
			return w(ctx, func(statement string) error { return failure(tx.Exec(ctx, statement)) })
		}
	}
	return pool{
		execute: func(statement string) error { return failure(db.Exec(t.Context(), statement)) },
		fenced: func(ctx context.Context, lock *lockd.Lock, w work) error {
			return lockd.FencedPgx(ctx, lock, db, adapt(w))
		},
		serializable: func(ctx context.Context, lock *lockd.Lock, w work) error {
			options := pgx.TxOptions{IsoLevel: pgx.Serializable}
			return lockd.FencedPgxTx(ctx, lock, db, options, adapt(w))
		},
	}
}

// openSQL returns wrapped pools, on which fenced is a transaction with the lock's context.
func openSQL(driver string) func(*testing.T, string) pool {
	return func(t *testing.T, dsn string) pool {
		db := must(lockd.Open(driver, dsn))
		db.SetMaxOpenConns(2)
		t.Cleanup(func() { db.Close() })
		with := func(options *sql.TxOptions) func(context.Context, *lockd.Lock, work) error {
			return func(ctx context.Context, lock *lockd.Lock, w work) error {
				ctx = lock.Lend(ctx)
				return transact(ctx, db, options, func(tx *sql.Tx) error {
					return w(ctx, func(text string) error { return failure(tx.ExecContext(ctx, text)) })
				})
			}
		}
		return pool{
			execute:      func(text string) error { return failure(db.ExecContext(unlocked, text)) },
			fenced:       with(nil),
			serializable: with(&sql.TxOptions{Isolation: sql.LevelSerializable}),
		}
	}
}

func openGorm(db *sql.DB) *gorm.DB {
	config := &gorm.Config{Logger: logger.Discard, DisableAutomaticPing: true}
	return must(gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: db}), config))
}
