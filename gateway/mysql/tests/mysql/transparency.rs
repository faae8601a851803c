//! MariaDB responds through the gateway as it does directly. Checked with its own test suite, with
//! the suites of drivers, and with drivers that present a ticket.
//!
//! Suites and drivers are not run by default (see `fixtures/src/suite.rs`); the manual lists
//! every difference. `relay` compares responses byte for byte. With Debian's `mariadb-test` and
//! `mariadb-test-data`; without `MTR_TESTS` all of the suite is run:
//!
//! ```sh
//! MTR_TESTS="alias func_in metadata" \
//!   cargo test -p gateway --test mysql -- --ignored --nocapture \
//!   mysql::transparency::server_suite
//! SUITE='cd PyMySQL &&
//!   mariadb -h 127.0.0.1 -P $MYSQL_PORT -u root \
//!     -e "create database test1; create database test2" &&
//!   one="\"host\":\"127.0.0.1\",\"port\":$MYSQL_PORT,\"user\":\"root\",\"password\":\"\"" &&
//!   echo "[{$one,\"database\":\"test1\",\"local_infile\":true},{$one,\"database\":\"test2\"}]" \
//!     > pymysql/tests/databases.json && python -m pytest -q -rfE pymysql/tests' \
//!   cargo test -p gateway --test mysql -- --ignored --nocapture --exact \
//!   mysql::transparency::driver_suite_has_equal_results_via_the_gateway
//! ```
//!
//! Tests that need a server which the suite starts itself fail or are left out both ways.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use gateway_core::net::listen::{Address, Listener};
use gateway_fixtures::mysql::{MysqlBed, run, run_all, start_server};
use gateway_fixtures::suite::{Drivers, failures_of, outputs, same_failures};
use gateway_fixtures::{Running, granting, login, verifier};
use gateway_mysql::Gateway;
use gateway_mysql::config::MysqlConfig;
use mysql_async::{Conn, OptsBuilder};

/// Where Debian puts MariaDB's suite.
const SUITE: &str = "/usr/share/mysql/mysql-test";

/// The exit code of `mysqltest` for a test that needs another build or configuration.
const SKIPPED: i32 = 62;

/// The flags of the suite's own servers that many of its tests depend on.
const SUITE_FLAGS: [&str; 13] = [
    "--character-set-server=latin1",
    "--default-storage-engine=myisam",
    "--log-bin-trust-function-creators=1",
    "--binlog-format=mixed",
    "--server-id=1",
    "--max-heap-table-size=1M",
    "--key-buffer-size=1M",
    "--sort-buffer-size=256K",
    "--use-stat-tables=preferably",
    "--histogram-type=json_hb",
    "--connect-timeout=60",
    "--max-connections=151",
    "--secure-file-priv=",
];

const USES_XA: &str = "a gateway with guard rules refuses XA";
const REMOVES_ACCOUNTS: &str = "it removes the fence's accounts, or the table of all accounts";
const COUNTS_QUERIES: &str = "the gateway's own queries show in counters and profiles";
const TRACKS_SESSIONS: &str = "the gateway offers no session tracking";

/// The tests of MariaDB's suite whose result differs through the gateway, each with the reason.
const SUITE_DIFFERENCES: &[(&str, &str)] = &[
    ("assign_key_cache", USES_XA),
    ("binary_to_hex", USES_XA),
    ("commit", USES_XA),
    ("xa_prepared_binlog_off", USES_XA),
    ("bad_user_table", REMOVES_ACCOUNTS),
    ("grant2", REMOVES_ACCOUNTS),
    ("password_expiration", REMOVES_ACCOUNTS),
    ("sp_notembedded", REMOVES_ACCOUNTS),
    ("system_mysql_db_507", REMOVES_ACCOUNTS),
    ("change_user", COUNTS_QUERIES),
    ("grant_cache_no_prot", COUNTS_QUERIES),
    ("nested_profiling", COUNTS_QUERIES),
    ("mysql-interactive", TRACKS_SESSIONS),
    ("mysqltest_tracking_info", TRACKS_SESSIONS),
    (
        "password_expiration_unix_socket",
        "a server behind a proxy cannot see the client's system account",
    ),
    (
        "dirty_close",
        "the server hears of a lost client behind its answer",
    ),
];

/// One side of the comparison: a route to a server with the fence, either direct or through a
/// gateway.
struct Side {
    name: &'static str,
    bed: MysqlBed,
    port: u16,
    socket: PathBuf,
    _gateways: Vec<Running>,
}

impl Side {
    async fn direct(flags: &[&str]) -> Side {
        let bed = MysqlBed::on(Arc::new(start_server(flags))).await;
        Side {
            name: "direct",
            port: bed.server.port(),
            socket: bed.server.directory().join("socket"),
            bed,
            _gateways: Vec::new(),
        }
    }

    /// Starts a server behind gateways that admit administrators, because suites run as one.
    async fn guarded(flags: &[&str]) -> Side {
        let bed = MysqlBed::on(Arc::new(start_server(flags))).await;
        let tcp = Address::Tcp(std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into());
        let socket = bed.dir.path().join("socket");
        let mut gateways = Vec::new();
        for address in [tcp, Address::Unix(socket.clone())] {
            let listener = Listener::bind(&address, 0o666).await.unwrap();
            gateways.push(serve(&bed, listener));
        }
        let port = gateways[0].address.port();
        // The suite's tests count connections, so the gateways must have opened their admin
        // connections beforehand.
        for _ in 0..bed.mysql().admin_connections * 2 {
            for socket in [None, Some(socket.display().to_string())] {
                let login = OptsBuilder::default()
                    .ip_or_hostname("127.0.0.1")
                    .tcp_port(port)
                    .prefer_socket(false)
                    .socket(socket)
                    .user(Some("root"));
                let conn = Conn::new(login).await.unwrap();
                conn.disconnect().await.unwrap();
            }
        }
        Side {
            name: "gateway",
            port,
            socket,
            bed,
            _gateways: gateways,
        }
    }
}

fn serve(bed: &MysqlBed, listener: Listener) -> Running {
    let config = bed.config();
    let mut mysql = config.upstream.get::<MysqlConfig>().unwrap().clone();
    mysql.allow_superusers = true;
    let gateway = Gateway::new(&config, &mysql, verifier(), Arc::new(bed.cell.clone())).unwrap();
    let address = match listener.address().unwrap() {
        Address::Tcp(address) => address.ip().unwrap(),
        Address::Unix(_) => ([127, 0, 0, 1], 0).into(),
    };
    Running {
        address,
        task: tokio::spawn(Arc::new(gateway).serve(listener)),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants Debian's mariadb-test and mariadb-test-data"]
async fn server_suite_has_equal_results_via_the_gateway() {
    let start = async || tokio::join!(Side::direct(&SUITE_FLAGS), Side::guarded(&SUITE_FLAGS));
    let mut sides = start().await;
    let (mut passed, mut unfit, mut different) = (0, 0, BTreeSet::new());
    for test in suite_tests() {
        if restarts_the_server(&test) {
            unfit += 1;
            continue;
        }
        let outcomes = tokio::join!(outcome(&sides.0, &test), outcome(&sides.1, &test));
        // A failed test does not clean up, and may have stopped its server or locked root out.
        if !matches!(outcomes, (Some(0 | SKIPPED), Some(0 | SKIPPED))) {
            sides = start().await;
        }
        match outcomes {
            (Some(0), Some(0)) => passed += 1,
            // A test that fails the same way on both routes needs a server that MariaDB's suite
            // starts itself.
            (direct, gateway) if direct == gateway => unfit += 1,
            outcomes => {
                println!("{test}: {outcomes:?}");
                different.insert(test);
            }
        }
    }
    println!("{passed} passed both ways, {unfit} neither way");
    let explained = SUITE_DIFFERENCES.iter().map(|(test, _)| *test);
    let different: BTreeSet<_> = different.iter().map(String::as_str).collect();
    assert!(passed > 0);
    assert!(different.is_subset(&explained.collect()), "{different:?}");
}

/// The tests that `MTR_TESTS` names, or all of the main suite.
fn suite_tests() -> Vec<String> {
    if let Ok(wanted) = std::env::var("MTR_TESTS") {
        return wanted.split_whitespace().map(str::to_owned).collect();
    }
    let dir = fs::read_dir(format!("{SUITE}/main"));
    let dir = dir.unwrap_or_else(|error| panic!("{SUITE}: {error}; is mariadb-test installed?"));
    let names = dir.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let tests = names.filter_map(|name| name.strip_suffix(".test").map(str::to_owned));
    let mut tests: Vec<_> = tests.collect();
    tests.sort();
    tests
}

/// Whether a test would wait for the suite's own runner to start the server again.
fn restarts_the_server(test: &str) -> bool {
    let text = fs::read(format!("{SUITE}/main/{test}.test")).expect(test);
    let text = String::from_utf8_lossy(&text);
    text.contains("start_mysqld.inc") || text.contains("wait_until_connected_again.inc")
}

/// Runs one test in a fresh database, and returns its exit code: 0 if the output was as expected.
async fn outcome(side: &Side, test: &str) -> Option<i32> {
    let mut admin = side.bed.admin().await;
    for sql in [
        "drop database if exists test",
        "drop database if exists mysqltest",
        "drop database if exists mysqltest1",
        "drop database if exists mysqltest2",
        "create database if not exists test",
        "create database if not exists mtr",
        "create or replace procedure mtr.add_suppression(pattern varchar(255)) do 0",
    ] {
        // DROP may fail because of files that an earlier test has left behind.
        if let Err(error) = run(&mut admin, sql).await {
            println!("{}, before {test}: {error}", side.name);
        }
    }
    let dir = outputs("mtr").join(side.name);
    for dir in [&dir, &dir.join("tmp")] {
        fs::create_dir_all(dir).unwrap();
        // Make the directory world-writable, because the server writes to it as another user.
        fs::set_permissions(dir, Permissions::from_mode(0o777)).unwrap();
    }
    if !dir.join("std_data").exists() {
        symlink(format!("{SUITE}/std_data"), dir.join("std_data")).unwrap();
    }
    let (port, socket) = (side.port.to_string(), side.socket.display().to_string());
    let client = |program| format!("{program} --no-defaults --user=root --socket={socket}");
    let mut command = Command::new("timeout");
    command
        .current_dir(SUITE)
        .args(["60", "mysqltest", "--no-defaults", "--silent"])
        .args(["--user=root", "--database=test"])
        .arg(format!("--socket={socket}"))
        .arg(format!("--port={port}"))
        .arg(format!("--tmpdir={}", dir.display()))
        .arg(format!("--logdir={}", dir.display()))
        .arg(format!("--test-file=main/{test}.test"))
        .arg(format!("--result-file=main/{test}.result"))
        .envs([("MYSQLTEST_VARDIR", &dir), ("MYSQL_TMP_DIR", &dir)])
        .envs([("MASTER_MYPORT", &port), ("MASTER_MYSOCK", &socket)])
        .envs([("MYSQL_TEST_DIR", SUITE), ("TZ", "GMT-3"), ("LC_ALL", "C")])
        .env("MYSQL", client("mariadb"))
        .env("MYSQL_DUMP", client("mariadb-dump"));
    let output = tokio::task::spawn_blocking(move || command.output().unwrap());
    let output = output.await.unwrap();
    fs::write(dir.join(test), [output.stdout, output.stderr].concat()).unwrap();
    output.status.code()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants a shell command in SUITE, which finds the server by MYSQL_PORT and so on"]
async fn driver_suite_has_equal_results_via_the_gateway() {
    let command = std::env::var("SUITE").expect("set SUITE to the command that runs it");
    let mut failures = Vec::new();
    for side in [Side::direct(&[]).await, Side::guarded(&[]).await] {
        let (port, socket) = (side.port.to_string(), side.socket.display().to_string());
        let server = [
            ("MYSQL_HOST", "127.0.0.1"),
            ("MYSQL_PORT", &port),
            ("MYSQL_SOCKET", &socket),
            ("MYSQL_USER", "root"),
            ("MYSQL_DATABASE", &side.bed.database),
        ];
        failures.push(failures_of(&command, side.name, &server));
    }
    same_failures(&failures[0], &failures[1]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs packages from PyPI"]
async fn python_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "mysql/python",
        prepare: "python3 -m venv venv && venv/bin/pip install -q -r requirements.txt",
        run: "venv/bin/python",
        programs: &[
            "connector_pool.py",
            "pymysql_cursors.py",
            "sqlalchemy_orm.py",
        ],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs packages from npm"]
async fn node_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "mysql/node",
        prepare: "npm install --silent --ignore-scripts",
        run: "node",
        programs: &["mariadb.js", "mysql2.js"],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants Debian's default-jdk-headless and libmariadb-java"]
async fn java_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "mysql/java",
        prepare: "true",
        run: "java -cp /usr/share/java/mariadb-java-client.jar",
        programs: &["Drivers.java"],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants Debian's golang-go and golang-github-go-sql-driver-mysql-dev"]
async fn go_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "mysql/go",
        prepare: "true",
        run: "GO111MODULE=off GOPATH=/usr/share/gocode go run",
        programs: &["mysql.go"],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds crates that nothing else here needs"]
async fn rust_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "mysql/rust",
        prepare: "cargo build -q",
        run: "target/debug/",
        programs: &["mysql_async", "sqlx"],
    };
    try_drivers(&drivers).await;
}

/// Runs each program. A driver that can set connection attributes uses start-up tickets, and any
/// other driver uses the user names in `MYSQL_LOGIN` and `MYSQL_NEWER_LOGIN`.
async fn try_drivers(drivers: &Drivers) {
    let mut bed = MysqlBed::new().await;
    let (prefix, job) = (bed.lock("orders"), format!("{}_job", bed.database));
    let locks: Vec<_> = drivers
        .programs
        .iter()
        .map(|it| format!("{prefix}/{it}"))
        .collect();
    bed.cell = granting(&Vec::from_iter(locks.iter().map(String::as_str)), 7);
    let setup = [
        "create procedure two_results() begin select 1; select 2; end",
        &format!("create user {job} identified by 'pencil'"),
        &format!("grant all on {}.* to {job}", bed.database),
    ];
    run_all(&mut bed.admin().await, &setup).await;
    let gateway = bed.gateway_where(|it| it.fenced_users = vec![job.clone()]);
    let gateway = gateway.await;
    let port = gateway.address.port().to_string();
    for (programs, lock) in drivers.programs.chunks(1).zip(&locks) {
        let [holder, successor] = [5, 6].map(|token| login(&[(lock, token)], &job));
        let server = [
            ("MYSQL_HOST", "127.0.0.1"),
            ("MYSQL_PORT", &port),
            ("MYSQL_USER", "native"),
            ("MYSQL_LOGIN", &holder),
            ("MYSQL_NEWER_LOGIN", &successor),
            ("MYSQL_PASSWORD", "pencil"),
            ("MYSQL_DATABASE", &bed.database),
        ];
        Drivers {
            programs,
            ..*drivers
        }
        .try_all(&prefix, &server);
    }
}
